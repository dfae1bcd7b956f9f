-- Builds the `redis` table, and the smaller one that a library sees while it loads.

local native, libraries = ...

local find, format, lower = libraries.string.find, string.format, string.lower
local match, to_int = libraries.string.match, native.to_int

-- The functions that a library has registered while it loads.
local registered

local function fail(message)
    error({ err = "ERR " .. message })
end

local loading = {
    REDIS_VERSION = native.REDIS_VERSION,
    REDIS_VERSION_NUM = native.REDIS_VERSION_NUM,
    LOG_DEBUG = 0,
    LOG_VERBOSE = 1,
    LOG_NOTICE = 2,
    LOG_WARNING = 3,
}

function loading.log(level, ...)
    if select("#", ...) == 0 then
        fail("redis.log() requires two arguments or more.")
    end
    level = to_int(level) or fail("First argument must be a number (log level).")
    if not (level >= 0 and level < 4) then
        fail("Invalid debug level.")
    end
    native.log(...)
end

local redis = { REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3 }
for name, value in pairs(loading) do
    redis[name] = value
end

local function packing(f)
    return function(...)
        return f(select("#", ...), { ... })
    end
end

-- Installs the functions that reach the current run's host.
local function connect(is_packed, call, protected_call, check_permission)
    if is_packed then
        call, protected_call, check_permission = packing(call), packing(protected_call), packing(check_permission)
    end
    redis.call, redis.pcall, redis.acl_check_cmd = call, protected_call, check_permission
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
    message = match(message, "^%-?(%Z*)")
    local code, text = match(message, "^([^ ]*) (.*)")
    text = match(text or message, "[^\r\n].*") or ""
    return { err = (code or "ERR") .. " " .. (match(text, "^.*[^\r\n]") or "") }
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
    local version = to_int((...))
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
    local flags = to_int((...)) or 0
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

-- Calls a library's main function through `protect`. Returns `true` and its functions, or `false` and an error.
local function register(protect, library)
    registered = {}
    local ok, problem = protect(library)
    local functions = registered
    registered = nil
    return ok, ok and functions or problem
end

return redis, loading, connect, register
