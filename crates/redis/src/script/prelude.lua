-- Builds the globals that scripts see, and the entry points of the sandbox.
--
-- This chunk runs with Luau's own globals, which scripts never reach. Everything that they can reach is read-only,
-- so no state survives a run.

local native, libraries = ...

local error, rawget, select, type, unpack = error, rawget, select, type, unpack
local find, format, lower, sub = string.find, string.format, string.lower, string.sub
local explain, freeze = native.explain, table.freeze

-- Maximum product of the lengths of a subject and a pattern. A single step of the matcher can take that long.
local MATCH_WORK_MAX = 2 ^ 30
-- Maximum number of results of `unpack`, as in Lua 5.1.
local UNPACK_MAX = 7999

-- The state of the current run.
local host, registered

local function pick(source, names, into)
    for name in string.gmatch(names, "%S+") do
        into[name] = source[name]
    end
    return into
end

local STRICT = freeze({
    __index = function(_, name)
        error(format("Script attempted to access nonexistent global variable '%s'", tostring(name)))
    end,
})

local function strict(members)
    return freeze(setmetatable(members, STRICT))
end

-- Numbers as text.

-- Returns a value that Luau converts to the same text as Lua 5.1 converts the given one.
local function text(value)
    if type(value) == "number" and not (value >= 0 and value < 1e14 and value % 1 == 0) then
        return format("%.14g", value)
    end
    return value
end

local function step(...)
    return ...
end

-- Errors.

-- Gives an error the text and the position that it has in Redis.
local function normalize(problem)
    return (explain(problem))
end

-- Passes on the results of a protected call. After running out of memory, a handler may not have run.
local function caught(ok, ...)
    if ok then
        return true, ...
    end
    return false, normalize((...))
end

local function flatten(problem)
    problem = normalize(problem)
    if type(problem) == "table" and type(rawget(problem, "err")) == "string" then
        return problem.err
    end
    return problem
end

local function fail(message)
    error({ err = "ERR " .. message })
end

-- The standard library.

local globals = pick(
    _G,
    "assert error gcinfo getmetatable ipairs next pairs rawequal rawget rawset select setmetatable tonumber type",
    { _VERSION = "Lua 5.1", __step = step, __text = text }
)
globals._G = globals

function globals.tostring(...)
    if type((...)) == "number" then
        return tostring(text((...)))
    end
    return tostring(...)
end

function globals.pcall(f, ...)
    return caught(xpcall(f, flatten, ...))
end

function globals.xpcall(f, handler)
    return caught(xpcall(f, function(problem)
        return handler(normalize(problem))
    end))
end

function globals.unpack(list, first, last)
    if type(list) == "table" then
        first, last = first or 1, last or rawlen(list)
        if last - first >= UNPACK_MAX then
            error("too many results to unpack")
        end
    end
    return unpack(list, first, last)
end

function globals.collectgarbage(option)
    return option == "count" and gcinfo() or 0
end

globals.math = pick(
    math,
    "abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge ldexp log log10 max min modf pi pow rad "
        .. "sin sinh sqrt tan tanh",
    { mod = math.fmod, random = native.random, randomseed = native.randomseed }
)

local strings = pick(string, "byte char len lower rep reverse sub upper", {})
globals.string = strings

for _, name in ipairs({ "find", "gmatch", "gsub", "match" }) do
    local search = string[name]
    strings[name] = function(subject, pattern, extra, ...)
        if type(subject) == "string" and type(pattern) == "string" and #subject * #pattern > MATCH_WORK_MAX then
            native.refuse(format("pattern too long for its subject: %d and %d bytes, maximum product %d",
                #pattern, #subject, MATCH_WORK_MAX))
        end
        -- Lua 5.1 ignores a needless escape in a replacement, and Luau rejects it.
        if name == "gsub" and type(extra) == "string" and find(extra, "%", 1, true) then
            extra = search(extra, "%%(.)", function(escaped)
                return not find(escaped, "[%d%%]") and escaped
            end)
        end
        return search(text(subject), pattern, text(extra), ...)
    end
end
strings.gfind = strings.gmatch

function strings.format(template, ...)
    if type(template) ~= "string" or not find(template, "s", 1, true) then
        return format(template, ...)
    end
    local arguments, index = table.pack(...), 0
    for conversion in string.gmatch(template, "%%[^%a%%]*(.?)") do
        if conversion ~= "%" then
            index = index + 1
        end
        if conversion == "s" then
            arguments[index] = text(arguments[index])
        end
    end
    return format(template, unpack(arguments, 1, arguments.n))
end

globals.table = pick(table, "foreach foreachi getn insert maxn remove", {})

function globals.table.concat(list, separator, first, last)
    if type(list) == "table" then
        local texts = {}
        first, last = first or 1, last or rawlen(list)
        for index = first, last do
            local value = rawget(list, index)
            if value == nil then
                break
            end
            texts[index] = text(value)
        end
        list = texts
    end
    return table.concat(list, text(separator), first, last)
end

-- Sorting checks the budget only if it calls a Lua function.
function globals.table.sort(list, less)
    table.sort(list, function(a, b)
        if less == nil then
            return a < b
        end
        return less(a, b)
    end)
end

local function resumed(ok, ...)
    if not ok then
        error(..., 0)
    end
    return ...
end

globals.coroutine = pick(coroutine, "create running status yield", {})

function globals.coroutine.resume(...)
    return caught(coroutine.resume(...))
end

function globals.coroutine.wrap(f)
    local thread = coroutine.create(f)
    return function(...)
        return resumed(caught(coroutine.resume(thread, ...)))
    end
end

-- The `redis` table, first the part that a library sees while it loads.

local loading = pick(native, "REDIS_VERSION REDIS_VERSION_NUM", {
    LOG_DEBUG = 0,
    LOG_VERBOSE = 1,
    LOG_NOTICE = 2,
    LOG_WARNING = 3,
})

function loading.log(level, ...)
    if select("#", ...) == 0 then
        fail("redis.log() requires two arguments or more.")
    end
    level = tonumber(level) or fail("First argument must be a number (log level).")
    if not (level >= 0 and level < 4) then
        fail("Invalid debug level.")
    end
    native.log(...)
end

local redis = table.clone(loading)
redis.REPL_NONE, redis.REPL_AOF, redis.REPL_SLAVE, redis.REPL_REPLICA, redis.REPL_ALL = 0, 1, 2, 2, 3

local function raise(reply, is_error)
    if is_error then
        error(reply)
    end
    return reply
end

function redis.call(...)
    local reply, is_error = host(true, ...)
    if is_error then
        error(reply)
    end
    return reply
end

function redis.pcall(...)
    return (host(true, ...))
end

function redis.acl_check_cmd(...)
    return raise(host(false, ...))
end

function redis.sha1hex(...)
    if select("#", ...) ~= 1 then
        fail("wrong number of arguments")
    end
    return native.sha1hex(...)
end

function redis.error_reply(...)
    local message = ...
    if select("#", ...) ~= 1 or type(message) ~= "string" then
        return { err = "ERR wrong number or type of arguments" }
    end
    if sub(message, 1, 1) == "-" then
        message = sub(message, 2)
    end
    return { err = find(message, " ", 1, true) and message or "ERR " .. message }
end

function redis.status_reply(...)
    if select("#", ...) ~= 1 or type((...)) ~= "string" then
        return { err = "ERR wrong number or type of arguments" }
    end
    return { ok = ... }
end

function redis.setresp(...)
    if select("#", ...) ~= 1 then
        fail("redis.setresp() requires one argument.")
    end
    local version = tonumber((...))
    if version ~= 2 and version ~= 3 then
        fail("RESP version must be 2 or 3.")
    end
    native.use_resp3(version == 3)
end

-- Every write is replicated, whatever the flags say.
function redis.set_repl(...)
    if select("#", ...) ~= 1 then
        fail("redis.set_repl() requires one argument.")
    end
    local flags = tonumber((...)) or 0
    if not (flags >= 0 and flags < 4) then
        fail("Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.")
    end
end

function redis.replicate_commands()
    return true
end

-- These only have an effect in Redis's debugger.
function redis.breakpoint()
    return false
end

function redis.debug() end

-- Functions.

local FIELD_TYPES = { function_name = "string", callback = "function", description = "string", flags = "table" }

local function from_named_arguments(arguments)
    if type(arguments) ~= "table" then
        fail("calling redis.register_function with a single argument is only applicable to Lua table "
            .. "(representing named arguments).")
    end
    local fields = {}
    for key, value in pairs(arguments) do
        if type(key) ~= "string" then
            fail("named argument key given to redis.register_function is not a string")
        end
        key = lower(key)
        local expected = FIELD_TYPES[key] or fail("unknown argument given to redis.register_function")
        if type(value) ~= expected then
            fail(key == "flags"
                and "flags argument to redis.register_function must be a table representing function flags"
                or format("%s argument given to redis.register_function must be a %s", key, expected))
        end
        fields[key] = value
    end
    if not fields.function_name then
        fail("redis.register_function must get a function name argument")
    elseif not fields.callback then
        fail("redis.register_function must get a callback argument")
    end
    return fields
end

function loading.register_function(...)
    local count, name, callback = select("#", ...), ...
    local fields
    if not registered then
        fail("redis.register_function can only be called on FUNCTION LOAD command")
    elseif count == 1 then
        fields = from_named_arguments(name)
    elseif count ~= 2 then
        fail("wrong number of arguments to redis.register_function")
    elseif type(name) ~= "string" then
        fail("first argument to redis.register_function must be a string")
    elseif type(callback) ~= "function" then
        fail("second argument to redis.register_function must be a function")
    else
        fields = { function_name = name, callback = callback }
    end
    name = fields.function_name
    if not find(name, "^[%w_]+$") then
        fail("Library names can only contain letters, numbers, or underscores(_) and must be at least one character "
            .. "long")
    end
    name = lower(name)
    if registered[name] then
        fail("Function already exists in the library")
    end
    registered[name] = fields
    registered[#registered + 1] = fields
end

-- Sealing.

pick(libraries, "bit cjson cmsgpack struct", globals)
globals.redis = redis
for name, value in pairs(globals) do
    if type(value) == "table" and name ~= "_G" then
        freeze(value)
    end
end
globals.server = redis
strict(globals)
strict(loading)
getmetatable("").__index = strings
freeze(getmetatable(""))

-- A library sees other globals while it loads than while its functions run.
local loading_globals = strict({ redis = loading, server = loading, __step = step, __text = text })
local library_lookup = { __index = globals }
local library_globals = freeze(setmetatable({}, library_lookup))

-- Entry points. Each returns `true` and a result, or `false` and a table with the error and its line.

local function describe(problem)
    local message, line = explain(problem)
    if type(message) ~= "table" then
        message = "ERR " .. tostring(text(message))
    else
        message = rawget(message, "err")
    end
    return { err = type(message) == "string" and message or "ERR unknown error", line = line }
end

local function protect(f, ...)
    local ok, result = xpcall(f, describe, ...)
    if not ok and type(result) ~= "table" then
        result = describe(result)
    end
    return ok, result
end

local function load(library)
    library_lookup.__index, registered = loading_globals, {}
    local ok, problem = protect(library)
    local functions = registered
    library_lookup.__index, registered = globals, nil
    return ok, ok and functions or problem
end

local function run_script(callback, script)
    host = callback
    return protect(script)
end

-- Loading the library again gives its local variables their initial values.
local function run_function(callback, library, name, keys, arguments)
    local ok, functions = load(library)
    if not ok then
        return false, functions
    end
    local found = functions[lower(name)]
    if not found then
        return false, { err = "ERR Function not found" }
    end
    host = callback
    return protect(found.callback, keys, arguments)
end

return globals, library_globals, load, run_script, run_function
