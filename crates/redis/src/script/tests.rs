//! The sandbox's limits and isolation. The integration tests compare its results with Redis's.

use std::{thread, time::Duration};

use bytes::Bytes;

use super::{Call, Host, Kind, Limits, SOURCE_BYTES_MAX, Sandbox};
use crate::{
    data::{Failure, Result},
    resp::Reply,
};

const GENEROUS: Limits =
    Limits { timeout: Duration::from_secs(60), elapsed: Duration::ZERO, memory_bytes_max: 8 << 20, is_trial: false };
const BRIEF: Limits =
    Limits { timeout: Duration::from_millis(20), elapsed: Duration::ZERO, memory_bytes_max: 64 << 20, is_trial: false };

/// Counts its calls, and fails the command `conflict`.
#[derive(Default)]
struct Counter(i64);

impl Host for Counter {
    fn call(&mut self, request: &[Bytes]) -> Result<Reply> {
        self.0 += 1;
        if request[0] == "conflict" { Err(Failure::inconsistent()) } else { Ok(Reply::Integer(self.0)) }
    }

    fn permits(&self, _: &[Bytes]) -> std::result::Result<bool, Reply> {
        Ok(true)
    }
}

fn run_on(host: &mut Counter, source: &str, limits: Limits) -> Result<Reply> {
    let kind = if source.starts_with("#!lua name") { Kind::Library } else { Kind::Script };
    Sandbox::with(|sandbox| {
        let program = sandbox.compile(kind, source.as_bytes())?;
        sandbox.run(&program, Call { function: b"f", ..Call::default() }, limits, host)
    })
}

fn run(source: &str) -> Reply {
    match run_on(&mut Counter::default(), source, GENEROUS) {
        Ok(reply) | Err(Failure::Command(reply)) => reply,
        Err(failure) => panic!("{source}: {failure:?}"),
    }
}

/// Checks that code is aborted, even if it tries to catch the error and continue.
fn assert_aborted(code: &str, limits: Limits, is_expected: impl Fn(&Failure) -> bool) {
    for catch in ["f()", "pcall(f)", "xpcall(f, function() end)", "coroutine.resume(coroutine.create(f))"] {
        let (source, mut host) = (format!("local function f() {code} end {catch} redis.call('after')"), Counter(0));
        let failure = run_on(&mut host, &source, limits).expect_err(code);
        assert!(is_expected(&failure), "{code:.200} in {catch}: {failure:?}");
        assert_eq!(host.0, i64::from(code.contains("conflict")), "{code:.200} in {catch}");
    }
    assert_eq!(run("return 1"), Reply::Integer(1));
}

fn is_refusal(words: &str) -> impl Fn(&Failure) -> bool {
    move |failure| matches!(failure, Failure::Command(Reply::Refusal(text)) if text.contains(words))
}

#[test]
fn nothing_outruns_the_timeout() {
    let long = "local a = ('1'):rep(2^22) local b, x = a .. '1'";
    for code in [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "('a'):rep(40):find(('a*'):rep(30) .. 'b')",
        "local t = {} for i = 1, 60 do t = {t, t} end cjson.encode(t)",
        &format!("{long} local t = {{}} for i = 1, 1e5 do t[i] = i % 2 == 0 and a or b end table.sort(t)"),
        &format!("{long} {}", "x = a < b ".repeat(2000)),
        &format!("{long} {}", "x = a + 1 ".repeat(2000)),
    ] {
        assert_aborted(code, BRIEF, is_refusal("timed out"));
    }
}

#[test]
fn search_that_cannot_be_interrupted_is_refused() {
    let code = "('a'):rep(2^21):find(('a'):rep(2^20) .. 'b', 1, true)";
    assert_aborted(code, GENEROUS, is_refusal("pattern too long"));
}

#[test]
fn nothing_outgrows_the_memory_limit() {
    let shared = "local s, t = ('x'):rep(2^20), {} for i = 1, 100 do t[i] = s end";
    for code in [
        "local s = 'x' while true do s = s .. s end",
        "local t = {} while true do t[#t + 1] = ('x'):rep(1000) .. #t end",
        "('x'):rep(2^31 - 1)",
        &format!("{shared} table.concat(t)"),
        &format!("{shared} cjson.encode(t)"),
        &format!("{shared} cmsgpack.pack(t)"),
        &format!("{shared} redis.call(unpack(t))"),
        &format!("{shared} struct.pack(('s'):rep(100), unpack(t))"),
    ] {
        assert_aborted(code, GENEROUS, is_refusal("too much memory"));
    }
    let reply = run(&format!("{shared} return t"));
    assert!(matches!(reply, Reply::Refusal(_)), "{:.200}", format!("{reply:?}"));
}

#[test]
fn failure_of_the_store_cannot_be_caught() {
    assert_aborted("redis.pcall('conflict')", GENEROUS, |failure| matches!(failure, Failure::Store(_)));
}

#[test]
fn recursion_fits_the_stack_of_a_blocking_thread() {
    let nested = "local t = {} for i = 1, 1e4 do t = {a = t} end";
    let sources = [
        "local function f() return 1 + f() end f()".to_owned(),
        "local function f() assert(pcall(f)) end f()".to_owned(),
        "local function f() coroutine.wrap(f)() end f()".to_owned(),
        "local function f() ('a'):gsub('a', f) end f()".to_owned(),
        "return setmetatable({}, {__index = function(t) return t.a end}).a".to_owned(),
        "error(setmetatable({}, {__tostring = function(t) return tostring(t) end}))".to_owned(),
        "('a'):rep(1e4):find(('a?'):rep(1e4))".to_owned(),
        "cmsgpack.unpack(('\\145'):rep(1e6))".to_owned(),
        "cjson.decode(('['):rep(1e6))".to_owned(),
        format!("{nested} cjson.encode_max_depth(1e9) cjson.encode(t)"),
        format!("return {}1{}", "(".repeat(5000), ")".repeat(5000)),
        format!("return 1{}", " + 1".repeat(5000)),
        format!("{}{}", "return function() ".repeat(5000), "end ".repeat(5000)),
        " ".repeat(SOURCE_BYTES_MAX + 1),
    ];
    let check = move || {
        for source in sources {
            assert!(matches!(run(&source), Reply::Error(_) | Reply::Refusal(_)), "{source:.100}");
        }
        let mut out = Vec::new();
        run("local t = {} t[1] = t return t").encode(crate::resp::Protocol::Two, &mut out);
        assert!(out.ends_with(b"*1\r\n-ERR reached lua stack limit\r\n"));
    };
    thread::Builder::new().stack_size(2 << 20).spawn(check).unwrap().join().unwrap();
}

#[test]
fn script_cannot_change_anything_that_it_can_reach() {
    let walk = "
        local seen, count = {[KEYS] = true, [ARGV] = true}, 0
        local function visit(t)
            if type(t) ~= 'table' or seen[t] then return end
            seen[t], count = true, count + 1
            assert(not pcall(rawset, t, 'leak', 1) and not pcall(setmetatable, t, {}) and not pcall(table.insert, t, 1))
            visit(getmetatable(t))
            for _, value in pairs(t) do visit(value) end
        end
        visit(_G)
        visit(getmetatable(''))
        return count";
    assert_eq!(run(walk), Reply::Integer(12));
    for name in "debug dofile getfenv io load loadstring newproxy os print require setfenv string.dump".split(' ') {
        assert!(matches!(run(&format!("return assert({name})")), Reply::Error(_)), "{name}");
    }
}

#[test]
fn run_starts_without_the_state_of_earlier_runs() {
    let script = "local first, third = math.random(), cjson.encode(1 / 3) cjson.encode_number_precision(1)
        math.randomseed(0) local seeded = math.random() math.randomseed(0) return {third, first ~= seeded, false}";
    let expected = Reply::Array(vec![Reply::copy("0.33333333333333"), Reply::Integer(1), Reply::Null]);
    assert_eq!([run(script), run("redis.setresp(3)"), run(script)], [expected.clone(), Reply::Null, expected]);

    let library = "#!lua name=l\nlocal n = 0 redis.register_function('f', function() n = n + 1 return n end)";
    assert_eq!([run(library), run(library)], [Reply::Integer(1), Reply::Integer(1)]);
}

/// The budget checks move whenever the source changes.
#[test]
fn rewriting_keeps_the_meaning_of_code() {
    let code = r#"
        local t, s = {a = {b = 1}, [2] = 0.5}, [==[ ]] .. --]==] --[[ .. ]] .. '--' -- ' ..
        function t.a.join(x, ...) return x .. select('#', ...) .. ... end
        function t:get(k) return self[k] end
        t . a.b, t[t.a.b] = -t.a.b ^ 2 + #s, 1e+2 local u = {...} local v = {t.a.join('a', .1 + .2, 2)}
        for i = 1, 2 do u[#u + 1] = i < 2 == true and(1 / 3)..t:get(2)..#{1, 2} or type "x" .. type{} .. 2 ^ 53 end
        "#;
    let result = "return table.concat({t.a.b, t[1], v[1], u[1], u[2], '\\x41\\\\x\0'}, ' ')";
    for padding in 0..100 {
        let expected = "10 100 a20.3 0.333333333333330.52 stringtable9.007199254741e+15 x41\\x\0";
        assert_eq!(run(&format!("{code} {result} -- {padding}")), Reply::copy(expected));
    }
}

#[test]
fn if_expressions_are_not_operands() {
    for code in ["local a = 'x' return a < if a then a else a", "return (if true then 1 else 2)"] {
        assert!(matches!(run(code), Reply::Error(error) if error.contains("compiling")), "{code}");
    }
}

#[test]
fn replacements_may_have_needless_escapes() {
    assert_eq!(run("return (string.gsub('a-b', '(%-)', '%.%1%%'))"), Reply::copy("a.-%b"));
}
