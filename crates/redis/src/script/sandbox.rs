//! A thread's Lua state, with the scripts that it has compiled.

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    rc::Rc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use mlua::{Error, Function, HookTriggers, Lua, LuaOptions, LuaString, RegistryKey, StdLib, Table, Value, VmState};
use serde::{Deserialize, Serialize};

use super::{
    Digest, Host, Limits, SOURCE_BYTES_MAX, ScriptFlags, TRIAL_BYTES,
    budget::allocate,
    header::Header,
    library::{self, State},
    values::{self, Entry},
};
use crate::{
    data::{Failure, Result},
    error,
    resp::Reply,
};

/// The Lua code that builds the sandbox.
const PRELUDE: [&str; 3] =
    [include_str!("prelude/main.lua"), include_str!("prelude/standard.lua"), include_str!("prelude/redis.lua")];
/// Maximum number of compiled scripts in a state.
const PROGRAMS_MAX: usize = 4000;
/// Heap size above which a state is dropped after a run, unless half of it is garbage.
const RETAINED_BYTES_MAX: usize = 32 << 20;
/// The memory limit times the number of instructions between two budget checks. One instruction can take as long as
/// reading the whole heap, so a script with a larger heap is checked more often.
const WORK_PER_CHECK: usize = 1 << 30;
/// Timeout for the code that registers a library's functions, as in Redis.
const LOAD_TIMEOUT: Duration = Duration::from_millis(500);

thread_local! {
    static IDLE: Cell<Option<Box<Sandbox>>> = const { Cell::new(None) };
}

/// Whether a [`Program`] is a script or a library.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Kind {
    Script,
    Library,
}

impl Kind {
    /// Returns the file name that errors show.
    fn chunk(self) -> &'static str {
        match self {
            Kind::Script => "user_script",
            Kind::Library => "user_function",
        }
    }
}

/// A compiled script or library.
pub(crate) struct Program {
    pub(crate) digest: Digest,
    pub(crate) header: Header,
    kind: Kind,
    /// The main function. Unlike a `Function`, a key does not use one of mlua's 8,000 references.
    main: RegistryKey,
}

/// A function that a library registers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FunctionInfo {
    pub(crate) name: String,
    pub(crate) description: Option<Bytes>,
    pub(crate) flags: ScriptFlags,
}

/// The input to a run.
#[derive(Clone, Copy, Default)]
pub(crate) struct Call<'a> {
    /// The function to call, if the program is a library.
    pub(crate) function: &'a [u8],
    pub(crate) keys: &'a [Bytes],
    pub(crate) arguments: &'a [Bytes],
}

/// A Lua state that runs one script at a time.
pub(crate) struct Sandbox {
    programs: HashMap<(Kind, Digest), Rc<Program>>,
    compile: Function,
    load: Function,
    run_script: Function,
    run_function: Function,
    state: Rc<State>,
    /// The start of the current command, whose time includes compiling.
    started: Instant,
    /// Whether a run was aborted, which may have skipped the prelude's cleanup.
    has_aborted: bool,
    lua: Lua,
}

impl Sandbox {
    /// Calls `work` with this thread's sandbox.
    pub(crate) fn with<T>(work: impl FnOnce(&mut Sandbox) -> Result<T>) -> Result<T> {
        let mut sandbox = IDLE.take().map_or_else(|| Sandbox::new().map(Box::new), Ok).map_err(internal)?;
        sandbox.started = Instant::now();
        let result = work(&mut sandbox);
        let lua = &sandbox.lua;
        let is_small = || {
            lua.used_memory() <= RETAINED_BYTES_MAX
                || lua.gc_collect().is_ok() && lua.used_memory() <= RETAINED_BYTES_MAX / 2
        };
        if !sandbox.has_aborted && sandbox.programs.len() <= PROGRAMS_MAX && is_small() {
            IDLE.set(Some(sandbox));
        }
        result
    }

    fn new() -> mlua::Result<Sandbox> {
        let libraries = StdLib::MATH | StdLib::STRING | StdLib::TABLE;
        // This option also installs an `xpcall` that takes arguments, which the prelude needs.
        let lua = Lua::new_with(libraries, LuaOptions::new().catch_rust_panics(false))?;
        let state = Rc::new(State::new());
        let [main, standard, redis] =
            PRELUDE.map(|source| lua.load(source).set_name(format!("={}", library::PRELUDE)).into_function());
        let (compile, load, run_script, run_function) =
            main?.call((standard?, redis?, library::open(&lua, &state)?))?;
        let programs = HashMap::new();
        let started = Instant::now();
        Ok(Sandbox { programs, compile, load, run_script, run_function, state, started, has_aborted: false, lua })
    }

    /// Returns the program with a digest. Its source code is read only if this sandbox has not compiled it yet.
    pub(crate) fn find_or_compile(
        &mut self,
        kind: Kind,
        digest: Digest,
        limits: Limits,
        source: impl FnOnce() -> Result<Bytes>,
    ) -> Result<Rc<Program>> {
        if let Some(program) = self.programs.get(&(kind, digest)) {
            return Ok(program.clone());
        }
        // Another node may have replaced a library in the meantime.
        let program = self.compile(kind, &source()?, limits)?;
        if program.digest == digest { Ok(program) } else { Err(Failure::inconsistent()) }
    }

    /// Compiles source code, unless that has already been done.
    pub(crate) fn compile(&mut self, kind: Kind, source: &[u8], limits: Limits) -> Result<Rc<Program>> {
        error::check_size("script", source.len(), SOURCE_BYTES_MAX)?;
        let digest = Digest::of(source);
        if let Some(program) = self.programs.get(&(kind, digest)) {
            return Ok(program.clone());
        }
        let ((header, code), what) = match kind {
            Kind::Script => (Header::of_script(source)?, "script (new function)"),
            Kind::Library => (Header::of_library(source)?, "function"),
        };
        let main = self.within(limits, |Sandbox { lua, compile, .. }| {
            match compile.call((lua.create_string(code)?, format!("@{}", kind.chunk()), kind == Kind::Library))? {
                Value::String(problem) => Ok(Err(values::line(&problem))),
                main => lua.create_registry_value(main).map(Ok),
            }
        })?;
        let main = main.map_err(|problem| Reply::error(format!("ERR Error compiling {what}: {problem}")))?;
        let program = Rc::new(Program { digest, header, kind, main });
        self.programs.insert((kind, digest), program.clone());
        Ok(program)
    }

    /// Loads a library, and returns the functions that it registers.
    pub(crate) fn functions(&mut self, library: &Program, limits: Limits) -> Result<Vec<FunctionInfo>> {
        let timeout = limits.timeout.min(limits.elapsed + self.started.elapsed() + LOAD_TIMEOUT);
        let loaded = self.within(Limits { timeout, ..limits }, |sandbox| {
            let (is_loaded, result): (bool, Value) = sandbox.load.call(&library.main)?;
            if !is_loaded {
                return Ok(Err(values::line(&sandbox.lua.unpack(result)?)));
            }
            let mut functions = Vec::new();
            let mut bytes = 0;
            for fields in sandbox.lua.unpack::<Table>(result)?.sequence_values() {
                let Some(function) = function_info(&fields?, &sandbox.state)? else {
                    return Ok(Err("ERR unknown flag given".to_owned()));
                };
                bytes += function.name.len() + function.description.as_ref().map_or(0, Bytes::len);
                sandbox.state.budget.check_size(bytes)?;
                functions.push(function);
            }
            Ok(Ok(functions))
        });
        match loaded {
            Ok(Ok(functions)) if functions.is_empty() => Err(Reply::error("ERR No functions registered").into()),
            Ok(Ok(functions)) => Ok(functions),
            Ok(Err(problem)) => Err(Reply::error(format!("ERR Error registering functions: {problem}")).into()),
            Err(_) if self.state.budget.is_overdue() => {
                Err(Reply::refusal("ERR Error registering functions: ERR FUNCTION LOAD timeout").into())
            }
            Err(failure) => Err(failure),
        }
    }

    /// Runs a script or a function. An error that Redis would also raise is returned as a reply.
    pub(crate) fn run(
        &mut self,
        program: &Program,
        call: Call<'_>,
        limits: Limits,
        host: &mut dyn Host,
    ) -> Result<Reply> {
        self.within(limits, |sandbox| {
            let Sandbox { lua, state, .. } = sandbox;
            let keys = values::list(lua, state, call.keys)?;
            let arguments = values::list(lua, state, call.arguments)?;
            // Lua wrappers pack any number of words, but lose the line of an error in `return redis.call()`. The
            // first trial does without them, and a command with too many words ends it.
            let is_packed = !limits.is_trial || limits.memory_bytes_max > TRIAL_BYTES;
            let host = &RefCell::new(host);
            let (is_done, result): (bool, Value) = lua.scope(|scope| {
                let function = |entry| {
                    scope.create_function(move |lua, words| {
                        values::call(lua, state, *host.borrow_mut(), entry, (words, is_packed))
                    })
                };
                let entries = [Entry::Call, Entry::ProtectedCall, Entry::CheckPermission];
                let [call_fn, pcall_fn, check_fn] = allocate(lua, 0, || Ok(entries.map(function)))?;
                let (run, name) = match program.kind {
                    Kind::Script => (&sandbox.run_script, None),
                    Kind::Library => (&sandbox.run_function, Some(lua.create_string(call.function)?)),
                };
                run.call((&program.main, name, keys, arguments, is_packed, call_fn?, pcall_fn?, check_fn?))
            })?;
            let (false, Value::String(problem)) = (is_done, &result) else { return values::reply(state, &result) };
            let mut text = values::line(problem);
            if let Some(line) = state.error_line.get() {
                let name = match program.kind {
                    Kind::Script => program.digest.to_string(),
                    Kind::Library => String::from_utf8_lossy(call.function).into_owned(),
                };
                text += &format!(" script: {name}, on @{}:{line}.", program.kind.chunk());
            }
            Ok(Reply::error(text))
        })
    }

    /// Runs `work` with a new budget.
    fn within<T>(&mut self, limits: Limits, work: impl FnOnce(&Sandbox) -> mlua::Result<T>) -> Result<T> {
        self.state.start(limits, self.started);
        let state = self.state.clone();
        let interval = (WORK_PER_CHECK / limits.memory_bytes_max).clamp(4, 64);
        let triggers = HookTriggers::new().every_nth_instruction(interval as u32);
        let hook = move |_: &Lua, _: &mlua::debug::Debug<'_>| state.budget.check().map(|()| VmState::Continue);
        self.lua.set_global_hook(triggers, hook).map_err(internal)?;
        self.lua.set_memory_limit(self.lua.used_memory() + limits.memory_bytes_max).map_err(internal)?;
        let result = work(self).inspect_err(|error| {
            if library::is_out_of_memory(error) {
                self.state.budget.out_of_memory();
            }
        });
        self.lua.set_memory_limit(0).map_err(internal)?;
        let result = self.state.budget.finish().map_or_else(|| result.map_err(internal), Err);
        self.has_aborted |= result.is_err();
        result
    }
}

/// Returns `None` if the function has an unknown flag.
fn function_info(fields: &Table, state: &State) -> mlua::Result<Option<FunctionInfo>> {
    let mut flags = ScriptFlags::default();
    for flag in fields.raw_get::<Option<Table>>("flags")?.iter().flat_map(Table::sequence_values::<Value>) {
        state.budget.check()?;
        let Some(more) = flag?.as_string().and_then(|flag| flags.with(&flag.as_bytes().to_ascii_lowercase())) else {
            return Ok(None);
        };
        flags = more;
    }
    let description = fields.raw_get::<Option<LuaString>>("description")?;
    let description = description.map(|text| Bytes::copy_from_slice(&text.as_bytes()));
    Ok(Some(FunctionInfo { name: fields.raw_get("function_name")?, description, flags }))
}

/// Returns the failure for an error that no script should be able to cause.
fn internal(error: Error) -> Failure {
    Reply::refusal(format!("ERR script failed: {}", library::root_cause(&error))).into()
}
