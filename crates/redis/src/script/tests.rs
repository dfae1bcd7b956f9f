//! The sandbox's limits and isolation. The integration tests compare its results with Redis's.

use std::{thread, time::Duration};

use bytes::Bytes;
use mlua::Lua;

use super::{Call, Host, Kind, Limits, SOURCE_BYTES_MAX, Sandbox, budget::allocate};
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
        let program = sandbox.compile(kind, source.as_bytes(), limits)?;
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
    for catch in [
        "f()",
        "pcall(f)",
        "xpcall(f, function() redis.call('handler') end)",
        "xpcall(error, f)",
        "coroutine.resume(coroutine.create(f))",
    ] {
        let source = format!("local function f() {code} end {catch} redis.call('after')");
        let mut host = Counter(0);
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
    // The length operator doubles its guess until it finds a hole.
    let guesses: String = (0..28).map(|bit| format!("[{}] = 1, ", 5 << bit)).collect();
    let sparse = format!("local t = {{1, 1, 1, 1, {guesses}}} assert(#t > 2^29)");
    let digits = "local s, t = ('0'):rep(2^22), {} for i = 1, 7000 do t[i] = s end";
    let long = "local a = ('1'):rep(2^22) local b, x = a .. '1'";
    for code in [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "while true do xpcall(function() while true do end end, function() while true do end end) end",
        "local function loop() return loop() end loop()",
        "local w = coroutine.wrap local function g(n) if n > 0 then w(g)(n - 1) w(g)(n - 1) end end g(50)",
        "local _ = ('a'):rep(40):find(('a*'):rep(30) .. 'b')",
        "local _ = ('a'):rep(1e6):gsub('.-b', '')",
        "local _ = ('a'):rep(1e6):gsub('.-b', {})",
        "local _ = ('a'):rep(1e6):gmatch('[' .. ('b'):rep(1e6) .. ']')()",
        "local _ = ('('):rep(1e6):match('%b()')",
        "local _ = ('a'):rep(1e6):match('^(.*)%1b')",
        "local _ = ('a'):rep(1e6):gsub('', ('%0'):rep(1e6))",
        "while true do local _ = (''):rep(2^31 - 1) end",
        "table.insert({}, -2^31, 1)",
        &format!("{sparse} table.insert(t, 1, 1)"),
        &format!("{sparse} table.remove(t, 1)"),
        &format!("{sparse} table.foreachi(t, math.randomseed)"),
        &format!("{sparse} table.sort(t, rawequal)"),
        &format!("{digits} math.max(unpack(t))"),
        &format!("{digits} string.char(unpack(t))"),
        &format!("{digits} string.format(('%d'):rep(7000), unpack(t))"),
        "local t = {} for i = 1, 60 do t = {t, t} end cjson.encode(t)",
        &format!("{long} local t = {{}} for i = 1, 1e5 do t[i] = i % 2 == 0 and a or b end table.sort(t)"),
        &format!("{long} {}", "x = a < b ".repeat(2000)),
        &format!("{long} {}", "x = a + 1 ".repeat(2000)),
    ] {
        assert_aborted(code, BRIEF, is_refusal("timed out"));
    }
}

#[test]
fn compiling_does_not_outrun_the_timeout() {
    let failure = run_on(&mut Counter(0), &format!("local a return a{}", " or a".repeat(200_000)), BRIEF).unwrap_err();
    assert!(is_refusal("timed out")(&failure), "{failure:?}");
}

#[test]
fn plain_search_takes_linear_time() {
    assert_eq!(run("return ('a'):rep(2^21):find(('a'):rep(2^19) .. 'b', 1, true)"), Reply::Null);
}

#[test]
fn garbage_does_not_count_against_the_memory_limit() {
    assert_eq!(run("local s = ('x'):rep(2^19) for i = 1, 200 do local _ = s .. i end return 1"), Reply::Integer(1));
}

#[test]
fn nothing_outgrows_the_memory_limit() {
    let shared = "local s, t = ('x'):rep(2^20), {} for i = 1, 100 do t[i] = s end";
    for code in [
        "local s = 'x' while true do s = s .. s end",
        "local t = {} while true do t[#t + 1] = ('x'):rep(1000) .. #t end",
        "('x'):rep(2^31 - 1)",
        // Only the library allocates in the second loop.
        "local t, s = {}, cmsgpack.pack({('x'):rep(200):byte(1, -1)}) for i = 1, 20000 do t[i] = 0 end \
         for i = 1, #t do t[i] = cmsgpack.unpack(s) end",
        "local _ = ('x'):rep(1e4):gsub('x', ('y'):rep(1e4))",
        "local _ = ('x'):rep(1e6):find(('x?'):rep(1e6))",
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
fn small_value_does_not_exceed_a_nearly_reached_memory_limit() {
    let lua = Lua::new();
    lua.gc_collect().unwrap();
    lua.set_memory_limit(lua.used_memory() + 1000).unwrap();
    let created = allocate(&lua, 4000, || lua.create_string([0; 4000]));
    assert!(matches!(created, Err(mlua::Error::MemoryError(_))), "{:?}", created.map(drop));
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
        "tostring(setmetatable({}, {__tostring = function(t) return (tostring(t)) end}))".to_owned(),
        "local function f() table.sort({1, 2}, f) end f()".to_owned(),
        "local function f() error(select(2, xpcall(f, type))) end f()".to_owned(),
        "cjson.decode_max_depth(1e9) cjson.decode(('{\"a\":'):rep(1e5))".to_owned(),
        "cmsgpack.unpack(('\\145'):rep(1e6))".to_owned(),
        "cjson.decode(('['):rep(1e6))".to_owned(),
        format!("{nested} cjson.encode_max_depth(1e9) cjson.encode(t)"),
        format!("return {}1{}", "(".repeat(5000), ")".repeat(5000)),
        format!("return 1{}", " ^ 1".repeat(5000)),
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
            assert(not pcall(function() t[next(t)] = 1 end) and select(2, pairs(t)) == t)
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

#[test]
fn script_cannot_change_the_collector() {
    run(r"collectgarbage('stop') collectgarbage('stop\0') collectgarbage('setpause\0', 1e6)");
    garbage_does_not_count_against_the_memory_limit();
}

#[test]
fn bytecode_is_not_loaded() {
    let bytecode = mlua::Lua::new().load("return 1").into_function().unwrap().dump(false);
    let failure = Sandbox::with(|sandbox| sandbox.compile(Kind::Script, &bytecode, GENEROUS).map(drop)).unwrap_err();
    assert!(
        matches!(&failure, Failure::Command(Reply::Error(text)) if text.contains("unexpected symbol")),
        "{failure:?}"
    );
}

#[test]
fn huge_range_is_not_unpacked() {
    for range in ["-2^31, 2^31 - 1", "0, 2^31 - 1", "'-2', 2^31 - 1", "2^31, 2^31 - 1", "1, 2^31 - 1", "-2^31"] {
        let reply = run(&format!("return unpack({{1}}, {range})"));
        assert!(matches!(&reply, Reply::Error(text) if text.contains("too many results")), "{range}: {reply:?}");
    }
}

/// Lua and mlua assert in debug builds that the stack has room.
#[test]
fn full_stack_does_not_crash_any_function() {
    let source = "
        local words = {} for i = 1, 7999 do words[i] = tostring(i) end
        local function many() return unpack(words, 1, COUNT) end
        assert(select('#', pcall(many)) == COUNT + 1)
        for _, f in pairs(LIBRARY) do
            if type(f) == 'function' then coroutine.resume(coroutine.create(function() f(many()) end)) end
        end";
    for library in "_G bit cjson cmsgpack coroutine math redis string struct table".split(' ') {
        for count in ["50", "7960", "7985", "7997"] {
            let reply = run(&source.replace("LIBRARY", library).replace("COUNT", count));
            let is_refused = count != "50" && matches!(&reply, Reply::Refusal(_));
            assert!(reply == Reply::Null || is_refused, "{library} with {count}: {reply:?}");
        }
    }
}

#[test]
fn overflow_of_the_c_stack_cannot_be_caught() {
    let code = "local function g() table.sort({ 1, 2, 3 }, g) end g()";
    assert_aborted(code, GENEROUS, |failure| format!("{failure:?}").contains("nests too deeply"));
}

#[test]
fn long_status_is_cut_off() {
    assert_eq!(run("return { ok = string.rep('a', 2^21) }"), run("return { ok = string.rep('a', 2^20) }"));
}
