-- Seals the globals that scripts see, and returns the entry points of the sandbox.
--
-- The prelude runs with Lua's own globals, which scripts never reach. Everything that they can reach is read-only, so
-- no state survives a run.

local open_standard, open_redis, native, libraries = ...

local globals, hidden, protect, settle = open_standard(native, libraries)
local redis, loading, connect, register = open_redis(native, libraries)

-- Number of source bytes that are compiled between two budget checks.
local PIECE_BYTES = 1024

-- Incremental steps are too small to keep up with large strings, whose garbage would reach the memory limit.
collectgarbage("setstepmul", 0)
collectgarbage("setpause", 150)

-- Read-only tables.

local function refuse_write()
    error("Attempt to modify a readonly table", 2)
end

local function read_only(contents, shown_metatable)
    local metatable = { __index = contents, __newindex = refuse_write, __metatable = shown_metatable or false }
    local view = setmetatable({}, metatable)
    hidden[view] = contents
    return view
end

local STRICT = {
    __index = function(_, name)
        if type(name) ~= "string" and type(name) ~= "number" then
            error("Second argument to luaProtectedTableError must be a string or number", 2)
        end
        error("Script attempted to access nonexistent global variable '" .. name .. "'", 2)
    end,
}
local SHOWN_STRICT = read_only(STRICT)

local function strict(contents)
    return read_only(setmetatable(contents, STRICT), SHOWN_STRICT)
end

-- Sealing.

local strings = globals.string
globals.redis = redis
for name, value in pairs(globals) do
    if type(value) == "table" then
        globals[name] = read_only(value)
    end
end
globals.server = globals.redis
globals._G = strict(globals)
getmetatable("").__index = strings
getmetatable("").__metatable = read_only({ __index = globals.string })

-- A library sees other globals while it loads than while its functions run.
local loading_redis = strict(loading)
local loading_globals = strict({ redis = loading_redis, server = loading_redis })
local library_lookup = { __index = globals, __newindex = refuse_write }
local library_globals = setmetatable({}, library_lookup)

-- Entry points.

-- Returns the main function, or the syntax error. Compiling can take quadratic time, so the budget is checked between
-- pieces. The leading space keeps Lua from loading bytecode. The parser does not protect `name` from the collector, but
-- its slot on the stack does.
local function compile(source, name, is_library)
    local read
    local main, problem = load(function()
        native.check()
        if not read then
            read = 0
            return " "
        end
        read = read + PIECE_BYTES
        return string.sub(source, read - PIECE_BYTES + 1, read)
    end, name)
    return main and setfenv(main, is_library and library_globals or globals._G) or settle(native.explain(problem))
end

-- The other entry points return `true` and a result, or `false` and an error message.
local function conclude(ok, result)
    if ok then
        return true, result
    elseif type(result) ~= "table" then
        return false, "ERR " .. tostring(result)
    end
    local message = rawget(result, "err")
    return false, (type(message) == "string" or type(message) == "number") and message .. "" or "ERR unknown error"
end

local function load_library(library)
    library_lookup.__index = loading_globals
    local ok, result = conclude(register(protect, library))
    library_lookup.__index = globals
    return ok, result
end

local function run_script(script, _, keys, arguments, ...)
    connect(...)
    globals.KEYS, globals.ARGV = keys, arguments
    local ok, result = conclude(protect(script))
    globals.KEYS, globals.ARGV = nil, nil
    return ok, result
end

-- Loading the library again gives its local variables their initial values.
local function run_function(library, name, keys, arguments, ...)
    local ok, functions = load_library(library)
    if not ok then
        return false, functions
    end
    local found = functions[string.lower(name)]
    if not found then
        return false, "ERR Function not found"
    end
    connect(...)
    return conclude(protect(found.callback, keys, arguments))
end

return compile, load_library, run_script, run_function
