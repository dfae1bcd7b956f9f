//! A thread's Lua state, with the scripts that it has compiled.

use std::{cell::Cell, collections::HashMap, rc::Rc, sync::OnceLock, thread, time::Duration};

use bytes::Bytes;
use mlua::{
    Error, Function, Lua, LuaOptions, LuaString, MultiValue, StdLib, Table, Value, VmState,
    chunk::{ChunkMode, Compiler},
};
use serde::{Deserialize, Serialize};

use super::{
    Digest, Host, Limits, SOURCE_BYTES_MAX, ScriptFlags, dialect,
    header::Header,
    library::{self, State},
    values,
};
use crate::{
    data::{Failure, Result},
    error,
    resp::Reply,
};

/// Maximum number of compiled scripts in a state.
const PROGRAMS_MAX: usize = 4000;
/// Heap size above which a state is dropped after a run, unless half of it is garbage.
const RETAINED_BYTES_MAX: usize = 32 << 20;
/// Stack for Luau's recursive parser and compiler, which cannot be interrupted.
const COMPILER_STACK_BYTES: usize = 32 << 20;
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
    main: Function,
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
    globals: Table,
    library_globals: Table,
    /// The names `KEYS` and `ARGV`.
    inputs: [LuaString; 2],
    load: Function,
    run_script: Function,
    run_function: Function,
    state: Rc<State>,
    /// Whether a run was aborted, which may have skipped the prelude's cleanup.
    has_aborted: bool,
    lua: Lua,
}

impl Sandbox {
    /// Calls `work` with this thread's sandbox.
    pub(crate) fn with<T>(work: impl FnOnce(&mut Sandbox) -> Result<T>) -> Result<T> {
        let mut sandbox = IDLE.take().map_or_else(|| Sandbox::new().map(Box::new), Ok).map_err(internal)?;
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
        static PRELUDE: OnceLock<Vec<u8>> = OnceLock::new();
        let libraries = StdLib::COROUTINE | StdLib::MATH | StdLib::STRING | StdLib::TABLE;
        let lua = Lua::new_with(libraries, LuaOptions::new().catch_rust_panics(false))?;
        // Only the prelude gets Luau's fast calls to builtins, which skip the budget check.
        lua.globals().set_safeenv(true);
        let state = Rc::new(State::new());
        let bytecode = match PRELUDE.get() {
            Some(bytecode) => bytecode,
            None => Compiler::new().compile(include_str!("prelude.lua")).map(|it| PRELUDE.get_or_init(|| it))?,
        };
        let prelude = lua.load(&bytecode[..]).set_name(format!("={}", library::PRELUDE)).set_mode(ChunkMode::Binary);
        let (globals, library_globals, load, run_script, run_function) = prelude.call(library::open(&lua, &state)?)?;
        let checked = state.clone();
        lua.set_interrupt(move |_| checked.budget.check().map(|()| VmState::Continue));
        Ok(Sandbox {
            programs: HashMap::new(),
            globals,
            library_globals,
            inputs: [lua.create_string("KEYS")?, lua.create_string("ARGV")?],
            load,
            run_script,
            run_function,
            state,
            has_aborted: false,
            lua,
        })
    }

    /// Returns the program with a digest. Its source code is read only if this sandbox has not compiled it yet.
    pub(crate) fn find_or_compile(
        &mut self,
        kind: Kind,
        digest: Digest,
        source: impl FnOnce() -> Result<Bytes>,
    ) -> Result<Rc<Program>> {
        if let Some(program) = self.programs.get(&(kind, digest)) {
            return Ok(program.clone());
        }
        // Another node may have replaced a library in the meantime.
        Some(self.compile(kind, &source()?)?).filter(|it| it.digest == digest).ok_or_else(Failure::inconsistent)
    }

    /// Compiles source code, unless that has already been done.
    pub(crate) fn compile(&mut self, kind: Kind, source: &[u8]) -> Result<Rc<Program>> {
        error::check_size("script", source.len(), SOURCE_BYTES_MAX)?;
        let digest = Digest::of(source);
        if let Some(program) = self.programs.get(&(kind, digest)) {
            return Ok(program.clone());
        }
        let ((header, code), globals, what) = match kind {
            Kind::Script => (Header::of_script(source)?, &self.globals, "script (new function)"),
            Kind::Library => (Header::of_library(source)?, &self.library_globals, "function"),
        };
        let bytecode = bytecode(code, digest).map_err(|error| match error {
            Error::SyntaxError { message, .. } => {
                Reply::error(format!("ERR Error compiling {what}: {}:{message}", kind.chunk())).into()
            }
            error => internal(error),
        })?;
        let chunk = self.lua.load(bytecode).set_name(format!("={}", kind.chunk())).set_mode(ChunkMode::Binary);
        let main = chunk.set_environment(globals.clone()).into_function().map_err(internal)?;
        let program = Rc::new(Program { digest, header, kind, main });
        self.programs.insert((kind, digest), program.clone());
        Ok(program)
    }

    /// Loads a library, and returns the functions that it registers.
    pub(crate) fn functions(&mut self, library: &Program, limits: Limits) -> Result<Vec<FunctionInfo>> {
        let limits = Limits { timeout: limits.timeout.min(limits.elapsed + LOAD_TIMEOUT), ..limits };
        let loaded = self.within(limits, |sandbox| {
            let (is_loaded, result): (bool, Table) = sandbox.load.call(&library.main)?;
            if !is_loaded {
                return Ok(Err(values::line(&result.raw_get("err")?)));
            }
            let (mut functions, mut bytes) = (Vec::new(), 0);
            for fields in result.sequence_values() {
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
            let inputs = [values::list(lua, call.keys)?, values::list(lua, call.arguments)?];
            let (is_done, result): (bool, Value) = lua.scope(|scope| {
                let host = scope.create_function_mut(|lua, (is_call, words): (bool, MultiValue)| {
                    values::call(lua, state, host, is_call, &words)
                })?;
                if program.kind == Kind::Library {
                    let (name, [keys, arguments]) = (lua.create_string(call.function)?, inputs);
                    return sandbox.run_function.call((host, &program.main, name, keys, arguments));
                }
                sandbox.set_inputs(inputs.map(Value::Table))?;
                let result = sandbox.run_script.call((host, &program.main))?;
                sandbox.set_inputs([Value::Nil, Value::Nil]).map(|()| result)
            })?;
            let (false, Value::Table(problem)) = (is_done, &result) else { return values::reply(state, &result) };
            let mut text = values::line(&problem.raw_get("err")?);
            if let Some(line) = problem.raw_get::<Option<usize>>("line")? {
                let name = match program.kind {
                    Kind::Script => program.digest.to_string(),
                    Kind::Library => String::from_utf8_lossy(call.function).into_owned(),
                };
                text += &format!(" script: {name}, on @{}:{line}.", program.kind.chunk());
            }
            Ok(Reply::error(text))
        })
    }

    fn set_inputs(&self, values: [Value; 2]) -> mlua::Result<()> {
        self.globals.set_readonly(false);
        let result = self.inputs.iter().zip(values).try_for_each(|(name, value)| self.globals.raw_set(name, value));
        self.globals.set_readonly(true);
        result
    }

    /// Runs `work` with a new budget.
    fn within<T>(&mut self, limits: Limits, work: impl FnOnce(&Sandbox) -> mlua::Result<T>) -> Result<T> {
        self.state.start(limits);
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

/// Compiles code on a dedicated thread, so that the caller's stack size does not matter.
fn bytecode(code: &[u8], digest: Digest) -> mlua::Result<Vec<u8>> {
    let invalid = |message| Error::SyntaxError { message, incomplete_input: false };
    let code =
        dialect::translate(code, digest.short()).map_err(|line| invalid(format!("{line}: unexpected symbol")))?;
    let compile = || {
        Compiler::new().compile(&code).map_err(|error| match error {
            Error::SyntaxError { message, .. } => message,
            error => error.to_string(),
        })
    };
    thread::scope(|scope| {
        let builder = thread::Builder::new().name("lua-compiler".to_owned()).stack_size(COMPILER_STACK_BYTES);
        let compiler = builder.spawn_scoped(scope, compile).map_err(Error::runtime)?;
        compiler.join().map_err(|_| Error::runtime("the compiler failed"))?.map_err(invalid)
    })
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
