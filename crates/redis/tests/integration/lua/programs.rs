//! Generates programs from Lua 5.1's grammar.
//!
//! A rule is a list of templates. In a template, a word that starts with `$` names a rule, and other words are tokens.

use fastrand::Rng;

use super::pick;

/// The variables that every program starts with. Their names say which type they usually have.
const VARIABLES: &str = "local n , m , s , z , t , u , o , p = 3 , 0.5 , 'ab' , '10' , { 1 , 2 , 3 } , { a = 1 } , \
    setmetatable ( { } , meta ) , setmetatable ( { } , meta ) \
    local function f ( a , ... ) return a , ... end function u : get ( a ) return self . a , a end";

const STATEMENTS: &str = "
    log ( $values )  log ( $any )  log ( $number )  log ( $string )  log ( t , u )  log $table  log $text  $call
    n = $number  s = $string  t = $table  n , m = m , n  $place = $any  $place , $place = $values
    local n = $number  local s , z = $string , $string  local a , b , c = $values log ( a , b , c )  local b log ( b )
    t [ # t + 1 ] = $any  t [ $small ] = nil  table . insert ( t , $small , $any )
    log ( table . remove ( t , $small ) )
    do $block end  if $any then $block end  if $test then $block else $block end
    if $test then $block elseif $test then $block elseif $any then $block else $block end
    while $test do tick ( ) $block end  while true do tick ( ) $statement if $test then break end $statement end
    repeat tick ( ) local done = $test $statement until done  repeat $statement break until false
    for n = $small , $small do tick ( ) $block end  for m = $number , $number , $number do tick ( ) $block end
    for k , v in pairs ( $table ) do log ( k , v ) $block end
    for n , v in ipairs ( t ) do tick ( ) log ( n , v ) $block end
    for k in next , $table do log ( k ) end  for s in ( $string ) : gmatch '%w' do tick ( ) $block end
    for n , m in function ( _ , i ) if i < 2 then return i + 1 , i end end , nil , 0 do $block end
    local function f $body log ( f ( $values ) )  function f $body  function u . call $body log ( u . call ( $values ) )
    u . inner = { } function u . inner : run $body log ( u . inner : run ( $values ) )
    local c = { } for n = 1 , 2 do c [ n ] = function ( ) n = n + 1 return n end end log ( $closure , $closure )
    local function down ( i , ... ) if i == 0 then return $any end return down ( i - 1 ) end log ( down ( 300 ) )
    log ( pcall ( function ( ... ) $block end , $values ) )  log ( pcall ( function ( ... ) $statement $failure end ) )
    log ( xpcall ( function ( ... ) $statement $failure end , function ( e ) return type ( e ) , e end ) )
    local co = coroutine . create ( function ( ... ) log ( coroutine . yield ( ... ) ) $block end ) $resume $resume
    for v in coroutine . wrap ( function ( ... ) coroutine . yield ( $number ) $block end ) do log ( v ) end
    m = 1 ; ( log ) ( $any )  local a = 1 ( log ) ( a )  local a = { } ( a . b or log ) ( a )";

const FAILURES: &str = "
    error ( $any )  error ( $string , $level )  error { err = $string }  assert ( $any , $string )  undefined = 1
    log ( undefined )  log ( $any + $any )  log ( $any < $any )  log ( cut ( ( $any ) .. ( $any ) ) )  log ( # $any )
    t . a . b . c = 1  u . missing ( )  s : missing ( )  n ( )  t [ nil ] = 1  t [ 0 / 0 ] = 1  string . x = 1
    for i = $any , 1 do break end  for k in n do end";

const NUMBERS: &str = "
    $numeral  $numeral  $small  n  m  # t  # s  # $table  - $number  ( $number )  ( z + 0 )  ( o + $number )  - o
    $number $arithmetic $number  $number $arithmetic $number  ( $number $arithmetic $number )  ( p $arithmetic o )
    select ( '#' , $values )  math . floor ( $number )  # { ... }  ( $test and $number or $number )";

const NUMERALS: &str =
    "0  1  7  3.  .5  0.1  1e3  1E-7  2.5e+14  1e15  123456789012345  9007199254740993  0xff  0XA  1e308  010";

/// Literals without spaces, since those separate tokens. A pilcrow stands for a line break.
const TEXTS: &str = r#"
    ''  'a'  "b'"  '1e1'  '0x10'  '\a\b\f\n\r\t\v\\\"\''  '\0\65\0659\255'  '\x41\z\u{41}\q'  'a\¶b'  [[a]]  [[¶a¶]]
    [==[]]]=]]==]  '--'  '`{n}`'  'é'"#;

const STRINGS: &str = "
    $text  $text  s  z  type ( $any )  tostring ( $number )  cut ( $string .. $string )  cut ( $string .. $number )
    cut ( $number .. $string .. $number )  ( $string ) : upper ( )  s : sub ( $small , $small )
    ( '%5s' ) : format ( $number )";

const TESTS: &str = "
    true  false  $number $comparison $number  $string $comparison $string  o $comparison p  $any == $any  $any ~= $any
    not $any  $test and $test  $test or $test  ( $test )";

const TABLES: &str = "
    { }  { $values }  { $values , }  { $field , $field ; $field }  { $field ; $values }  { $any , nil , $any , nil }
    { $field , $field , $field , $field , $field , $field , $field }  { nil , nil , $any }  { ... }";

const BODIES: &str = "
    ( ... ) tick ( ) $block end  ( n , ... ) tick ( ) n = # { ... } $block end  ( a , b ) return b , a end  ( ) end
    ( a , ... ) log ( arg , arg . n ) return unpack ( arg ) end  ( ... ) log ( arg ) return ... end";

const SEPARATORS: [&str; 7] = ["\n", "\r\n", "\t", " -- end\n", " --[[ ' ]] ", " --[=[\n]]\n]=] ", " --!strict\n"];

/// Returns a rule's templates, and those that end the recursion.
fn rule(name: &str) -> (&'static str, &'static str) {
    let only = |templates| (templates, templates);
    match name {
        "block" => ("$step  $step $step  $step $step $step  $step return $values  $step return ;", "log ( n , s )"),
        "step" => only("$statement  $statement ;"),
        "statement" => (STATEMENTS, "log ( m , z )  n = n + 1  log ( ... )"),
        "failure" => only(FAILURES),
        "closure" => only("c [ 1 ] ( )  c [ 2 ] ( )"),
        "resume" => only("log ( coroutine . resume ( co , $values ) ) log ( coroutine . status ( co ) )"),
        "call" => only("f ( $values )  f ( )  f $text  f $table  u : get ( $any )  u : get $text  o ( $values )"),
        "values" => ("$any  $any , $values  $any , $call  ...  $any , ...  unpack ( t )", "n  nil , s  ..."),
        "any" => (
            "$number  $string  $test  $table  nil  $place  ( $call )  ( ... )  $any and $any  $any or $any
            function $body",
            "n  s  nil  false",
        ),
        "place" => ("t [ $small ]  u . b  u . c  u [ $string ]  o . x  t [ key ( $any or 1 ) ]", "u . b  t [ 1 ]"),
        "field" => {
            ("$any  a = $any  name = $any  [ $small ] = $any  [ $string ] = $any  [ key ( $any or 0.5 ) ] = n", "n")
        }
        "number" => (NUMBERS, "$numeral  n  m"),
        "string" => (STRINGS, "$text  s"),
        "test" => (TESTS, "true  n < m  s ~= z"),
        "table" => (TABLES, "{ }  { n , s }"),
        "body" => (BODIES, "( ... ) return ... end"),
        "numeral" => only(NUMERALS),
        "text" => only(TEXTS),
        "small" => only("- 1  0  1  2  3  4"),
        "level" => only("0  1  2"),
        "arithmetic" => only("+  -  *  /  %  ^"),
        "comparison" => only("<  <=  >  >=  ==  ~="),
        _ => panic!("unknown rule {name}"),
    }
}

/// Returns the tokens of a variadic function's body, each with the white space or comment that follows it.
pub(super) fn tokens(rng: &mut Rng) -> Vec<String> {
    let mut words = Vec::new();
    expand(rng, VARIABLES, 0, &mut words);
    for _ in 0..6 {
        expand(rng, "log ( pcall ( function ( ... ) $block end , $values ) )", 7, &mut words);
    }
    // A line break before a parenthesis would be ambiguous.
    let mut separator = |next: Option<&&str>| match rng.usize(..60) {
        choice if choice < SEPARATORS.len() && next != Some(&"(") => SEPARATORS[choice],
        _ => " ",
    };
    words.iter().zip(1..).map(|(word, next)| word.replace('¶', "\n") + separator(words.get(next))).collect()
}

fn expand(rng: &mut Rng, template: &'static str, depth: usize, words: &mut Vec<&'static str>) {
    for word in template.split(' ') {
        let Some((all, simple)) = word.strip_prefix('$').map(rule) else {
            words.push(word);
            continue;
        };
        let template = pick(rng, if depth == 0 { simple } else { all });
        expand(rng, template, depth.saturating_sub(1), words);
    }
}
