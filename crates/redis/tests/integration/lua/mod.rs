//! Generated Lua programs and library calls give the same results and errors as on a real Redis 7.0 server.
//!
//! Each script has a seed of its own. `CORACLE_TEST_FACTOR` multiplies the number of scripts, and `CORACLE_SEED` sets
//! the first seed.

mod calls;
mod programs;

use std::{env, ops::Range};

use coracle_test_scope::quick_or_full;
use fastrand::Rng;

use crate::{
    common::{Client, RedisServer, new_client},
    scripts::ask,
};

/// Maximum number of differences that a failed test shows.
const SHOWN_MAX: usize = 50;

/// Connections to Coracle and to Redis, which receive the same scripts.
struct Pair {
    clients: [Client; 2],
    differences: Vec<String>,
    _server: RedisServer,
}

impl Pair {
    /// Returns `None` if the server is not Redis 7.0.
    async fn start() -> Option<Pair> {
        let server = coracle_test_scope::has_redis_7_0().then(RedisServer::start)?;
        let redis = server.connect().await;
        Some(Pair { clients: [new_client().await, redis], differences: Vec::new(), _server: server })
    }

    async fn ask(&mut self, request: &[&str]) -> [String; 2] {
        let [ours, theirs] = &mut self.clients;
        tokio::join!(ask(ours, request), ask(theirs, request)).into()
    }

    /// Runs each chunk as a protected function, and returns what they have logged.
    async fn run(&mut self, chunks: &[String]) -> [String; 2] {
        let calls: String =
            chunks.iter().map(|code| format!("log(pcall(function(...) {code}\nend, 1, nil, 'x'))\n")).collect();
        let script = format!("{}{calls}return table.concat(lines, ' | ')", include_str!("helpers.lua"));
        // Redis keeps a flag of its own in some error tables.
        self.ask(&["EVAL_RO", &script, "0"]).await.map(|reply| reply.replace("<ignore_error_stats_update>=true ", ""))
    }

    fn compare(&mut self, seed: u64, code: &str, [ours, theirs]: &[String; 2]) {
        if ours != theirs {
            self.differences.push(format!("== CORACLE_SEED={seed}\n{code}\n  Coracle: {ours}\n  Redis:   {theirs}\n"));
        }
    }

    fn finish(mut self) {
        let count = self.differences.len();
        self.differences.sort_by_key(String::len);
        assert!(count == 0, "{count} differences\n{}", self.differences[..count.min(SHOWN_MAX)].concat());
    }
}

fn seeds(count: u64) -> Range<u64> {
    let variable = |name, default| env::var(name).map_or(default, |text| text.parse().unwrap());
    let first = variable("CORACLE_SEED", 0);
    first..first + count * variable("CORACLE_TEST_FACTOR", 1)
}

/// Returns one of the choices, which are separated by two spaces or a line break.
fn pick(rng: &mut Rng, choices: &'static str) -> &'static str {
    let choices: Vec<&str> = choices.lines().flat_map(|line| line.split("  ")).filter(|it| !it.is_empty()).collect();
    choices[rng.usize(..choices.len())]
}

#[tokio::test]
async fn programs_behave_as_on_redis() {
    let Some(mut pair) = Pair::start().await else { return };
    for seed in seeds(quick_or_full(40, 200)) {
        let code = programs::tokens(&mut Rng::with_seed(seed)).concat();
        let replies = pair.run(std::slice::from_ref(&code)).await;
        assert!(replies[1].starts_with('"'), "CORACLE_SEED={seed} is not valid Lua: {}\n{code}", replies[1]);
        pair.compare(seed, &code, &replies);
    }
    pair.finish();
}

#[tokio::test]
async fn damaged_programs_have_the_syntax_errors_of_redis() {
    const STRAYS: &str =
        r#"end  ...  ::  +=  //  !=  `a`  0b1  1_0  1..2  0x  continue  goto a  break  "\256"  '  [=[  --[[  @"#;
    let Some(mut pair) = Pair::start().await else { return };
    for seed in seeds(quick_or_full(40, 200)) {
        let rng = &mut Rng::with_seed(seed);
        let mut tokens = programs::tokens(rng);
        let (at, other) = (rng.usize(..tokens.len()), rng.usize(..tokens.len()));
        match rng.u8(..3) {
            0 => drop(tokens.remove(at)),
            1 => tokens.swap(at, other),
            _ => tokens.insert(at, format!("{} ", pick(rng, STRAYS))),
        }
        let code = tokens.concat();
        let replies = pair.ask(&["SCRIPT", "LOAD", &code]).await;
        // Redis has accepted `[[` inside `[[ ]]` since its fix for CVE-2025-46819.
        if !replies[0].contains("nesting of [[...]] is deprecated") {
            pair.compare(seed, &code, &replies);
        }
    }
    pair.finish();
}

#[tokio::test]
async fn library_functions_behave_as_on_redis() {
    let Some(mut pair) = Pair::start().await else { return };
    for seed in seeds(quick_or_full(40, 200)) {
        let rng = &mut Rng::with_seed(seed);
        let chunks: Vec<String> = (0..25).map(|_| calls::chunk(rng)).collect();
        let [ours, theirs] = pair.run(&chunks).await;
        assert!(theirs.starts_with('"'), "CORACLE_SEED={seed} is not valid Lua: {theirs}\n{}", chunks.join("\n"));
        if ours != theirs {
            let known = pair.differences.len();
            for chunk in &chunks {
                let replies = pair.run(std::slice::from_ref(chunk)).await;
                pair.compare(seed, chunk, &replies);
            }
            if pair.differences.len() == known {
                pair.compare(seed, &chunks.join("\n"), &[ours, theirs]);
            }
        }
    }
    pair.finish();
}

#[tokio::test]
async fn only_the_documented_names_of_redis_are_missing() {
    let Some(mut pair) = Pair::start().await else { return };
    let script = "local names = {}
        for name, value in pairs(_G) do
            names[#names + 1] = name
            for member in pairs(type(value) == 'table' and name ~= '_G' and value or {}) do
                names[#names + 1] = name .. '.' .. member
            end
        end
        return table.concat(names, ' ')";
    let replies = pair.ask(&["EVAL", script, "0"]).await;
    let [ours, theirs] = replies.each_ref().map(|reply| reply.trim_matches('"').split(' ').collect::<Vec<_>>());
    let documented = ["getfenv", "load", "loadstring", "newproxy", "print", "setfenv", "string.dump"];
    let is_internal =
        |name: &str| name.starts_with("__redis__") || ["cmsgpack._COPYRIGHT", "cmsgpack._DESCRIPTION"].contains(&name);
    let is_missing = |name: &&str| !ours.contains(name) && !documented.contains(name) && !is_internal(name);
    assert!(theirs.len() > 100, "{theirs:?}");
    assert_eq!(theirs.into_iter().filter(is_missing).collect::<Vec<_>>(), [""; 0]);
}
