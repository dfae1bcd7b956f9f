//! Generates calls to every library function, with typical and with unusual arguments.

use fastrand::Rng;

use super::pick;

/// The functions, each followed by the kinds of its arguments. See [`argument`].
///
/// Counts and positions that Redis would loop over are small, because nothing interrupts those loops there.
const SIGNATURES: &str = "
    assert a s  error a l  getmetatable t  ipairs t  next t k  pairs t  rawequal a a  rawget t k  rawset t k a
    select i a a  setmetatable t t  tonumber s  tonumber s i  tostring n  type a  unpack t  unpack t i i  pcall f a a
    xpcall f f  collectgarbage g
    coroutine.create f  coroutine.resume c a a  coroutine.running  coroutine.status c  coroutine.wrap f
    math.abs n  math.acos n  math.asin n  math.atan n  math.atan2 n n  math.ceil n  math.cos n  math.cosh n  math.deg n
    math.exp n  math.floor n  math.fmod n n  math.frexp n  math.ldexp n n  math.log n n  math.log10 n  math.max n n n
    math.min n n n  math.mod n n  math.modf n  math.pow n n  math.rad n  math.random  math.random i  math.random i i
    math.randomseed n  math.sin n  math.sinh n  math.sqrt n  math.tan n  math.tanh n
    string.byte s n n  string.char i i i i i  string.len s  string.lower s  string.rep s i  string.reverse s
    string.sub s n n  string.sub n i i  string.upper s  string.format F n n  string.format F s a  string.format F n s
    string.find S P  string.find S P n  string.find S P i a  string.find s s  string.match S P  string.match S P i
    string.gmatch S P  string.gfind S P  string.gsub S P R  string.gsub S P R n  string.gsub S P f  string.gsub S P t i
    table.concat t s  table.concat t n i i  table.foreach t f  table.foreachi t f  table.getn t  table.insert t s
    table.insert t i a  table.maxn t  table.remove t  table.remove t n  table.setn t i  table.sort t  table.sort t f
    bit.tobit n  bit.bnot n  bit.band n n n  bit.bor n n  bit.bxor n n  bit.lshift n n  bit.rshift n n  bit.arshift n n
    bit.rol n n  bit.ror n n  bit.bswap n  bit.tohex n  bit.tohex n i
    json.encode a  json.encode t  json.decode J  json.decode J  json.encode_max_depth i  json.decode_max_depth i
    json.encode_number_precision i  json.encode_sparse_array o i i  json.encode_keep_buffer o
    json.encode_invalid_numbers o  json.decode_invalid_numbers o
    cmsgpack.pack a a  cmsgpack.pack t  cmsgpack.pack n  cmsgpack.unpack M  cmsgpack.unpack_one M i
    cmsgpack.unpack_limit M i i  struct.pack L n n s  struct.pack L s n n  struct.unpack L M  struct.unpack L M i
    struct.size L
    redis.call C s  redis.call C n  redis.pcall C a  redis.acl_check_cmd K s  redis.error_reply s  redis.status_reply s
    redis.sha1hex a  redis.log i s  redis.setresp i  redis.set_repl i  redis.replicate_commands  redis.breakpoint
    redis.debug a";

const INTEGERS: &str = "0  1  1  2  2  3  4  5  -1  -2  -5  8  16  36  100  255  256  1.5  -0.5  '2'  ' 0x3 '";

const NUMBERS: &str = "
    0  1  2  3  -1  -3  -1/(1/0)  0.1  -2.5  0.1+0.2  1/3  31  32  127  128  -33  -129  255  65536  -32769  1e14  1e15
    123456789012345  1700000000.123456  2^31-1  2^31  -2^31  2^32  2^32+2  2^53  2^63  -2^63  2^64  1e100  1e-5  5e-324
    1/0  -1/0  0/0  -(0/0)  '12'  '1e2'  '0x10'  ' 5 '";

const STRINGS: &str = r#"
    ''  'a'  'hello'  'Hello, World'  'a b'  '-A b'  'a\0b'  '\r\n\t"\\/'  '\1\127\128\255'  'é'  '10'  '-0x1p4'  '1e'
    ' 7 '  'z9'  'inf'  'nan'  '%'  '.'  ('ab'):rep(20)  ('x'):rep(300)"#;

const TABLES: &str = "
    {}  {1, 2, 3}  {3, 1, 2, 5, 4, 9, 7, 8, 6}  {'b', 'a', 'c'}  {0.1 + 0.2, 1e15, 'x'}  {1, nil, 3}  {nil, 2}
    {[0] = 0, 1}  {[1] = 1, [2] = 2, [4] = 4}  {[20] = 1}  {[-1] = 1, [1.5] = 2}  {[true] = false}  {1, 2, a = 3}
    {{}, {1}, {a = {}}}  {a = 1, b = 'B', c = false, ab = {}}
    {jid = 1, klass = 2, state = 3, queue = 4, worker = 5, tags = 6, data = 7}  {cjson.null, true}  {err = 'MINE x'}
    {err = 1}  {__metatable = 1}  setmetatable({1, 2}, meta)  {1/0}  {type}";

const FUNCTIONS: &str = "
    log  type  math.max  function() end  function(a) return a end  function(a, b) return a > b end
    function() return true end  function() return 0.1 + 0.2 end  function() return {} end  function() error('mine') end
    function() error({1}) end  function(...) return select('#', ...), ... end";

const COROUTINES: &str = "
    coroutine.create(function(...) return coroutine.yield(...) end)  coroutine.create(function() error({err = 'E'}) end)
    coroutine.create(function() redis.call('nothing') end)  coroutine.create(function() string.rep() end)
    coroutine.create(function() log(pcall(coroutine.yield)) end)";

const SUBJECT_PARTS: &str = r"a  a  b  b  ab  c  A  1  23  \032  \n  \011  (  )  .  -  ]  ^  $  %  \000  \200";

const PATTERN_PARTS: &str = r"
    a  a  b  .  .  *  *  +  -  ?  (  )  ()  (a)  (.-)  (%w+)  (b*)  ^  $  %a  %c  %d  %l  %p  %s  %u  %w  %x  %z  %A  %S
    %W  %Z  %g  %.  %(  %  %0  %1  %2  %b()  %baa  %b  %f[%w]  %f[%z]  %f  [ab]  [^a]  [a-c]  []]  [^]]  [a-]  [%a-z]
    [%]]  [+-%]]  [  ]  \000  \200";

const REPLACEMENT_PARTS: &str = "x  -  %0  %1  %2  %%  %.  %";

const FORMAT_PARTS: &str = r"
    %d  %i  %5d  %-5d  %+05d  %u  %c  %o  %x  %#X  %e  %.3E  %f  %.0f  %10.2f  %g  %.14g  %G  %q  %s  %10s  %-4.2s  %%
    %  %y  %*  %100d  %------d  x  \000";

const JSON_PARTS: &str = r#"
    [  ]  {  }  ,  :  \032  \n  1  -0  0.5  1e400  1E+2  01  0x1F  0x1.8p1  +1  -  .5  1.  inf  -Infinity  NaN  -nan
    true  false  null  nul  "a"  ""  "\\n\\/"  "\\u00e9\\u0000"  "\\ud83d\\ude00"  "\\udc00"  "\\x"  "\255\t"  "  \000
    []  {}  [1,null,2]  [[[1]]]  {"id":1,"name":2,"data":{},"opts":[],"delay":5,"id":6}  12345678901234567890"#;

const MESSAGE_PARTS: &str = r"
    \0  \1  \127  \255  \192  \193  \194  \195  \161a  \162bc  \144  \145  \146  \128  \129  \130  \196\1a
    \202\63\192\0\0  \203\63\185\153\153\153\153\153\154  \204\200  \205\1\2  \206\255\0\0\1  \207\255\0\0\0\0\0\0\1
    \208\200  \209\200\1  \210\200\0\0\1  \211\200\0\0\0\0\0\0\1  \217\1a  \218\0\1a  \219\0\0\0\1a  \220\0\1  \222\0\1
    \212\1\1";

const LAYOUT_PARTS: &str =
    r"<  >  !  !2  !3  \32  b  B  h  H  i  I  i1  I3  i8  I9  l  L  T  f  d  x  c  c0  c2  s  q  =";

/// Returns code that calls one function, and logs its results and its first argument.
pub(super) fn chunk(rng: &mut Rng) -> String {
    let mut signature = pick(rng, SIGNATURES).split(' ');
    let name = signature.next().unwrap();
    let mut arguments: Vec<String> = signature.map(|kind| argument(rng, kind)).collect();
    match rng.u8(..10) {
        0 => arguments.truncate(rng.usize(..=arguments.len())),
        1 => arguments.push(argument(rng, "w")),
        2 if !arguments.is_empty() => {
            let at = rng.usize(..arguments.len());
            arguments[at] = argument(rng, "w");
        }
        _ => {}
    }
    // Redis's errors for other argument counts are misleading.
    match name {
        "pcall" if arguments.is_empty() => arguments.push("nil".to_owned()),
        "redis.set_repl" => arguments.resize(1, "nil".to_owned()),
        _ => {}
    }
    let first = arguments.first_mut().map_or("nil".to_owned(), |first| std::mem::replace(first, "x".to_owned()));
    let call = match (name.strip_prefix("string."), rng.u8(..5)) {
        (Some(method), 0) if !arguments.is_empty() => format!("x:{method}({})", arguments[1..].join(", ")),
        (_, 1) if !["string.gmatch", "string.gfind", "error"].contains(&name) => {
            format!("pcall({})", [&[name.to_owned()], &arguments[..]].concat().join(", "))
        }
        _ => format!("{name}({})", arguments.join(", ")),
    };
    let (before, after) = context(name);
    let call = match name {
        "string.gmatch" | "string.gfind" => format!("for a, b in {call} do log(a, b) end"),
        // The `string` library has another order.
        "getmetatable" => format!("if type(x) ~= 'string' then log({call}) end"),
        // Other values are shown with their address.
        "tostring" => {
            format!("if type(x) ~= 'table' and type(x) ~= 'function' and x ~= cjson.null then log({call}) end")
        }
        _ => format!("log({call})"),
    };
    format!("{before}local x = {first} {call} log(x) {after}")
}

/// Returns the code around a call that depends on state, or changes it.
fn context(name: &str) -> (&'static str, &'static str) {
    match name {
        "math.random" | "math.randomseed" => ("math.randomseed(5) ", "log(math.random())"),
        "redis.setresp" => ("", "log(redis.call('get', 'absent')) redis.setresp(2)"),
        _ if name.starts_with("json.") => (
            "local json = cjson.new() ",
            "for _, v in ipairs({1 / 3, {{{}}}, {[7] = 1}, -1 / 0, 0 / 0}) do log(pcall(json.encode, v)) end \
             for _, v in ipairs({'[[1]]', '0x1'}) do log(pcall(json.decode, v)) end",
        ),
        _ => ("", ""),
    }
}

/// Returns an expression. Lower-case kinds are Lua values, and upper-case kinds are strings in a small language.
fn argument(rng: &mut Rng, kind: &str) -> String {
    let mut join = |parts, max| format!("'{}'", (0..rng.usize(1..=max)).map(|_| pick(rng, parts)).collect::<String>());
    let choices = match kind {
        "S" => return join(SUBJECT_PARTS, 9),
        "P" => return join(PATTERN_PARTS, 4),
        "R" => return join(REPLACEMENT_PARTS, 3),
        "F" => return join(FORMAT_PARTS, 2),
        "J" => return join(JSON_PARTS, 3),
        "M" => return join(MESSAGE_PARTS, 6),
        "L" => return join(LAYOUT_PARTS, 4),
        "C" => "'echo'  'ping'  'get'  'hgetall'  'nothing'  'lrange'",
        "K" => "'ping'  'nothing'",
        "a" => [NUMBERS, STRINGS, TABLES, "nil  true  false  cjson.null  type"][rng.usize(..4)],
        "c" => COROUTINES,
        "f" => FUNCTIONS,
        "g" => "'collect'  'restart'  'nothing'",
        "i" => INTEGERS,
        "k" => "nil  1  2  3  'a'  'jid'  0/0",
        "l" => "0  1  2",
        "n" => NUMBERS,
        "o" => "true  false  'on'  'off'  'null'",
        "s" => STRINGS,
        "t" => TABLES,
        // A value that probably has the wrong type.
        "w" => "nil  false  true  1  'a'  {}  type  cjson.null",
        _ => panic!("unknown kind {kind}"),
    };
    pick(rng, choices).to_owned()
}
