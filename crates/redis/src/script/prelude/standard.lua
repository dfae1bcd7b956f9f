-- Builds Lua's standard library for scripts.
--
-- The hook that checks the budget runs only between instructions. So a C function is replaced or wrapped if it can
-- take longer than reading the heap once, catch an error, or write to a table. A wrapper leaves invalid arguments to
-- the original, and `explain` moves the resulting error to the script's line.

local native, libraries = ...

local error, getmetatable, next, pairs, rawget, rawset = error, getmetatable, next, pairs, rawget, rawset
local select, setmetatable, tonumber, type, unpack, xpcall = select, setmetatable, tonumber, type, unpack, xpcall
local concat, match, sub = table.concat, libraries.string.match, string.sub
local check, explain, to_int = native.check, native.explain, native.to_int

-- Maximum number of results of `unpack`.
local UNPACK_MAX = 8000
-- Maximum number of times that `xpcall` calls a handler that fails.
local HANDLER_CALLS_MAX = 200

-- The contents of each read-only table, which is itself empty.
local hidden = {}

local function pick(source, names, into)
    for name in string.gmatch(names, "%S+") do
        into[name] = source[name]
    end
    return into
end

-- Stand-ins for C code. Their errors name no variable, and `explain` removes their position.
local invoke, precedes = loadstring(
    "return function(f, ...) return (f or f)(...) end, function(a, b) return a < b end",
    "=coracle_builtin"
)()

local function check_writable(target)
    if hidden[target] then
        error("Attempt to modify a readonly table", 0)
    end
end

-- Errors.

-- `xpcall` reserves no stack space for its status, so many results are passed in a table.
local function gather(...)
    local count = select("#", ...)
    if count > 8 then
        return count, { ... }
    end
    return false, ...
end

local function attempt(...)
    return gather(invoke(...))
end

-- Returns an error that has been caught, unless it aborts the run.
local function settle(problem)
    -- Lua calls no handler when it runs out of memory, or when the handler overflows a stack.
    -- These constants also keep the messages interned, so Lua can raise them without allocating.
    if problem == "not enough memory" or problem == "error in error handling" or problem == "C stack overflow" then
        explain(problem)
    end
    check()
    return problem
end

local function scatter(ok, count, ...)
    if not ok then
        return false, settle(count)
    elseif count then
        return true, unpack((...), 1, count)
    end
    return true, ...
end

-- Calls a function like Lua's own `pcall`.
local function protect(...)
    return scatter(xpcall(attempt, explain, ...))
end

-- The base library.

local globals = pick(_G, "assert error gcinfo getmetatable ipairs rawequal select tonumber tostring type _VERSION", {})
pick(libraries, "bit cjson cmsgpack struct", globals)

local function flatten(ok, ...)
    if not ok and type((...)) == "table" then
        local message = (...).err
        if type(message) == "string" or type(message) == "number" then
            return false, message
        end
        return false, (...), message
    end
    return ok, ...
end

function globals.pcall(...)
    return flatten(protect(...))
end

-- The handler runs after the stack has unwound, because the hook is disabled while an error leaves it.
local function handle(handler, ok, ...)
    if ok then
        return true, ...
    end
    local problem = ...
    for _ = 1, type(handler) == "function" and HANDLER_CALLS_MAX or 0 do
        ok, problem = protect(handler, problem)
        if ok then
            return false, problem
        end
    end
    return false, "error in error handling"
end

function globals.xpcall(...)
    if select("#", ...) < 2 then
        error("bad argument #2 to 'xpcall' (value expected)")
    end
    local f, handler = ...
    return handle(handler, protect(f))
end

function globals.next(...)
    local view, key = ...
    local contents = hidden[view]
    if contents then
        return next(contents, key)
    end
    return next(...)
end

function globals.pairs(...)
    if hidden[(...)] then
        return globals.next, (...), nil
    end
    return pairs(...)
end

function globals.rawget(...)
    local contents = hidden[(...)]
    if contents then
        return rawget(contents, select(2, ...))
    end
    return rawget(...)
end

function globals.rawset(...)
    check_writable((...))
    return rawset(...)
end

function globals.setmetatable(...)
    check_writable((...))
    return setmetatable(...)
end

-- The original overflows when it counts the results of a huge range.
function globals.unpack(...)
    local list, first, last = ...
    if first ~= nil and first ~= 1 and type(list) == "table" then
        first, last = to_int(first), last == nil and #list or to_int(last)
        if first and last and last - first >= UNPACK_MAX then
            error("too many results to unpack")
        end
    end
    return unpack(...)
end

-- The results of the options that would change the collector for later scripts, and are ignored.
local GC_RESULTS = { stop = 0, restart = 0, setpause = 200, setstepmul = 200 }

function globals.collectgarbage(option, size)
    check()
    -- The original reads an option only up to a NUL.
    local result = type(option) == "string" and GC_RESULTS[match(option, "%Z*")]
    local answer = collectgarbage(result and "count" or option, size)
    return result or answer
end

-- The `coroutine` library.

local create, resume = coroutine.create, coroutine.resume

globals.coroutine = pick(coroutine, "create running status yield", {})

local function resumed(ok, ...)
    if not ok then
        return false, settle(explain((...)))
    end
    return true, ...
end

-- Each coroutine counts its own instructions, so short ones never reach the hook.
function globals.coroutine.resume(...)
    check()
    return resumed(resume(...))
end

local function unwrap(ok, ...)
    if not ok then
        -- The second level is the tail call.
        error((...), 3)
    end
    return ...
end

function globals.coroutine.wrap(...)
    local thread = create(...)
    return function(...)
        check()
        return unwrap(resumed(resume(thread, ...)))
    end
end

-- The `math` library.

globals.math = pick(
    math,
    "abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge ldexp log log10 mod modf pi pow rad sin "
        .. "sinh sqrt tan tanh",
    libraries.math
)

-- The `string` library.

local strings = pick(string, "byte len lower reverse sub upper", pick(libraries.string, "find match rep", {}))
local char, gsub, operands, scan = string.char, libraries.string.gsub, libraries.string.operands, libraries.string.scan
globals.string, strings.format = strings, native.format

function strings.char(...)
    if select("#", ...) > 4 then
        -- Long strings take time to parse, which the hook sees only here.
        for _, code in next, { ... } do
            tonumber(code)
        end
    end
    return char(...)
end

function strings.gmatch(...)
    local subject, pattern = operands(...)
    local from = 0
    local function advance(start, stop, ...)
        if start then
            from = start == stop and stop + 1 or stop
            return ...
        end
    end
    return function()
        return advance(scan(subject, pattern, from))
    end
end
strings.gfind = strings.gmatch

local function replace(replacement, start, stop, ...)
    if start and type(replacement) == "table" then
        return start, stop, replacement[(...)]
    elseif start then
        return start, stop, (invoke(replacement, ...))
    end
end

function strings.gsub(...)
    local _, _, replacement, max = ...
    local kind = type(replacement)
    max = max == nil and math.huge or to_int(max)
    if not max or kind ~= "function" and kind ~= "table" then
        return gsub(...)
    end
    local subject, pattern = operands(...)
    local pieces, count, copied, from = {}, 0, 0, 0
    while count < max do
        local start, stop, text = replace(replacement, scan(subject, pattern, from, kind))
        if not start then
            break
        elseif type(text) == "string" or type(text) == "number" then
            pieces[#pieces + 1] = sub(subject, copied + 1, start)
            pieces[#pieces + 1] = text
            copied = stop
        elseif text then
            error("invalid replacement value (a " .. type(text) .. ")")
        end
        count, from = count + 1, start == stop and stop + 1 or stop
    end
    pieces[#pieces + 1] = sub(subject, copied + 1)
    return concat(pieces), count
end

-- The `table` library. A sparse table's length can be huge, so all loops up to it must pass the hook.

local foreach, foreachi, insert, remove, sort = table.foreach, table.foreachi, table.insert, table.remove, table.sort

globals.table = pick(table, "getn maxn setn", { concat = native.concat })

local function as_int(value)
    return type(value) == "number" and value % 1 == 0 and value > 0 and value < 2 ^ 31 and value or to_int(value)
end

-- Gives each index in a range the value of the next one in the range's direction.
local function shift(list, first, last, step)
    if getmetatable(list) == nil then
        for index = first, last, step do
            list[index] = list[index + step]
        end
    else
        for index = first, last, step do
            rawset(list, index, rawget(list, index + step))
        end
    end
end

function globals.table.insert(...)
    local list, at, value = ...
    if hidden[list] then
        check_writable(list)
    end
    at = select("#", ...) == 3 and type(list) == "table" and as_int(at)
    if not at then
        return insert(...)
    end
    shift(list, #list + 1, at + 1, -1)
    rawset(list, at, value)
end

function globals.table.remove(...)
    local list, at = ...
    at = at ~= nil and type(list) == "table" and as_int(at)
    if not at then
        return remove(...)
    end
    local len = #list
    if at >= 1 and at <= len then
        local value = rawget(list, at)
        shift(list, at, len - 1, 1)
        rawset(list, len, nil)
        return value
    end
end

-- Returns a Lua function that calls `f`, which may be a C function.
local function hooked(f)
    return function(a, b)
        return invoke(f, a, b)
    end
end

function globals.table.foreach(...)
    local list, f = ...
    if type(f) ~= "function" then
        return foreach(...)
    end
    return foreach(hidden[list] or list, hooked(f))
end

function globals.table.foreachi(...)
    local list, f = ...
    if type(f) ~= "function" then
        return foreachi(...)
    end
    return foreachi(list, hooked(f))
end

function globals.table.sort(...)
    local list, less = ...
    if type(list) ~= "table" or less ~= nil and type(less) ~= "function" then
        return sort(...)
    end
    return sort(list, less and hooked(less) or precedes)
end

return globals, hidden, protect, settle
