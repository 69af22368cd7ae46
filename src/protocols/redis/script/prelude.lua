-- Sets up the sandbox before each script, and returns the function that runs the script. Removes or replaces functions
-- that can escape the Lua state or run for long without executing a Lua instruction, and adds the Redis libraries.
local host = ...
local error, next, rawget, select, tonumber, tostring, type = error, next, rawget, select, tonumber, tostring, type
local raw_pcall, raw_unpack, setmetatable = pcall, unpack, setmetatable
local byte, format, rep, sub = string.byte, string.format, string.rep, string.sub
local concat, insert, remove, sort = table.concat, table.insert, table.remove, table.sort
local abs, floor = math.abs, math.floor
local spend, search = host.spend, host.search

-- Remove unsafe globals. A coroutine or a finalizer would run without the hook that counts instructions.
coroutine, dofile, getfenv, load, loadfile, loadstring, newproxy, print, setfenv = nil
string.dump = nil

-- Globals that Redis has and this sandbox lacks. An uncaught error about one aborts the transaction, so that the script
-- is not left half applied. A script that catches the error is testing for the library, and may continue.
local missing_globals = { bit = 1, cmsgpack = 1, coroutine = 1, load = 1, loadstring = 1, os = 1, struct = 1 }

-- The missing libraries and functions that the script has accessed, keyed by the pattern of the error that they cause.
local lacked = {}

-- Declares unsupported library functions. They read as nil, since scripts test for features. Only calling one fails.
local function lacks(library, prefix, names)
    setmetatable(library, {
        __index = function(_, name)
            if names[name] then lacked["attempt to call .*a nil value"] = prefix .. name end
        end,
    })
end

-- Filters the results of pcall, so that a script cannot catch the error for exceeding its step, time or memory limit.
local function caught(is_done, ...)
    if is_done then return true, ... end
    local why = ...
    host.check(why == "not enough memory" or type(why) == "userdata" and why ~= host.null)
    return false, why
end

local function try(f, ...) return caught(raw_pcall(f, ...)) end

-- Converts a command's error table into its message, which is what pcall returns in Redis 7.
local function as_text(is_done, ...)
    local why = ...
    if not is_done and type(why) == "table" and type(rawget(why, "err")) == "string" then return false, why.err end
    return is_done, ...
end

function pcall(f, ...) return as_text(try(f, ...)) end

-- The built-in xpcall runs the handler where the error is raised, possibly in the hook, where steps are not counted.
function xpcall(f, handler)
    local function handled(is_done, ...)
        if is_done then return true, ... end
        return false, (select(2, try(handler, ...)))
    end
    return handled(try(f))
end

-- Unwraps the result of a host function, which returns false and a message for an error that the script may catch.
local function raised(is_done, ...)
    if is_done then return ... end
    error((...), 0)
end

-- Converts an argument to a clamped integer. The built-in functions take a C int, which must not overflow.
local function whole(value, default, most)
    local number = value == nil and default or tonumber(value)
    if not number or number ~= number then error("bad argument (number expected, got " .. type(value) .. ")", 3) end
    most = most or 2 ^ 31 - 2
    if abs(number) > most then return number < 0 and -most or most end
    return number < 0 and -floor(-number) or floor(number)
end

local function is_text(value) return type(value) == "string" or type(value) == "number" end

local function text_of(value)
    if type(value) == "number" then return tostring(value) end
    if type(value) ~= "string" then error("bad argument (string expected, got " .. type(value) .. ")", 3) end
    return value
end

-- Bound the work of the table functions: a small sparse table can have a length of a billion, and they iterate over it.
function unpack(list, first, last)
    first, last = whole(first, 1), whole(last, #list)
    if last - first >= 8000 then error("too many results to unpack", 2) end
    return raw_unpack(list, first, last)
end

function table.insert(list, ...)
    if select("#", ...) ~= 2 then return insert(list, ...) end
    local at, value = ...
    at = whole(at)
    if at < #list then spend(#list - at) end
    return insert(list, at, value)
end

function table.remove(list, at)
    at = whole(at, #list)
    if at < #list then spend(#list - at) end
    return remove(list, at)
end

function table.sort(list, is_less)
    return sort(list, is_less and function(a, b) return is_less(a, b) end or function(a, b) return a < b end)
end

function table.foreach(list, visit)
    for key, value in next, list do
        local result = visit(key, value)
        if result ~= nil then return result end
    end
end

function table.foreachi(list, visit)
    for place = 1, #list do
        local result = visit(place, rawget(list, place))
        if result ~= nil then return result end
    end
end

function string.rep(text, times) return text == "" and "" or rep(text, times) end

-- Pattern matching. `search` returns the first and the last position of a match, followed by its captures.
local function start_of(text, at)
    at = whole(at, 1)
    if at < 0 then at = #text + at + 1 end
    return at < 1 and 0 or at > #text and #text or at - 1
end

local function captures(text, first, last, ...)
    if not first then return nil end
    if ... then return ... end
    return sub(text, first, last)
end

function string.find(text, pattern, at, is_plain)
    text = text_of(text)
    return raised(search(text, text_of(pattern), start_of(text, at), is_plain and "plain" or "find"))
end

function string.match(text, pattern, at)
    text = text_of(text)
    return captures(text, raised(search(text, text_of(pattern), start_of(text, at), "first")))
end

function string.gmatch(text, pattern)
    text, pattern = text_of(text), text_of(pattern)
    local at = 0
    local function go_on(first, last, ...)
        if not first then return end
        at = last < first and first or last
        return captures(text, first, last, ...)
    end
    return function()
        if at <= #text then return go_on(raised(search(text, pattern, at, "each"))) end
    end
end

string.gfind = string.gmatch

local function expand(template, text, first, last, ...)
    local parts, at = {}, 0
    while true do
        local mark = raised(search(template, "%", at, "plain"))
        parts[#parts + 1] = sub(template, at + 1, mark and mark - 1)
        if not mark then return concat(parts) end
        local letter = sub(template, mark + 1, mark + 1)
        local number = tonumber(letter)
        local part = number == 0 and sub(text, first, last) or not number and (letter == "" and "\0" or letter)
        parts[#parts + 1] = part or select(number, captures(text, first, last, ...)) or error("invalid capture index", 0)
        at = letter == "" and mark or mark + 1
    end
end

local function replacement(with, text, first, last, ...)
    if not first then return end
    local new
    if type(with) == "function" then
        new = with(captures(text, first, last, ...))
    elseif type(with) == "table" then
        new = with[captures(text, first, last, ...)]
    else
        new = expand(text_of(with), text, first, last, ...)
    end
    if new and type(new) ~= "string" and type(new) ~= "number" then error("invalid replacement value (a " .. type(new) .. ")", 0) end
    return first, last, new or sub(text, first, last)
end

function string.gsub(text, pattern, with, most)
    text, pattern, most = text_of(text), text_of(pattern), whole(most, #text_of(text) + 1)
    if byte(pattern) == 94 and most > 1 then most = 1 end
    local parts, count, kept, at = {}, 0, 0, 0
    while count < most and at <= #text do
        local first, last, new = replacement(with, text, raised(search(text, pattern, at, "first")))
        if not first then break end
        parts[#parts + 1] = sub(text, kept + 1, first - 1)
        parts[#parts + 1] = new
        count, kept, at = count + 1, last, last < first and first or last
    end
    return concat(parts) .. sub(text, kept + 1), count
end

-- Use the host's generator, since the built-in one is shared by the whole process.
function math.random(low, high)
    if low == nil then return host.random() end
    if high == nil then low, high = 1, low end
    low, high = whole(low, nil, 2 ^ 53), whole(high, nil, 2 ^ 53)
    if low > high then error("bad argument to 'random' (interval is empty)", 2) end
    return low + floor(host.random() * (high - low + 1))
end

function math.randomseed(seed) host.seed(whole(seed % 2 ^ 30)) end

local function encode(value, depth)
    local kind = type(value)
    if kind == "string" then return raised(host.quote(value)) end
    if value == nil or value == host.null then return "null" end
    if kind == "number" and value - value ~= 0 then error("Cannot serialise number: must not be NaN or Inf", 0) end
    if kind == "number" or kind == "boolean" then return tostring(value) end
    if kind ~= "table" then error("Cannot serialise " .. kind .. ": type not supported", 0) end
    if depth >= 1000 then error("Cannot serialise, excessive nesting (1001)", 0) end
    local parts, count, last = {}, 0, 0
    for key in next, value do
        local is_place = last and type(key) == "number" and key >= 1 and floor(key) == key
        count, last = count + 1, is_place and (key > last and key or last)
    end
    if last and last > 0 then
        if last > 10 and last > 2 * count then error("Cannot serialise table: excessively sparse array", 0) end
        for place = 1, last do parts[place] = encode(rawget(value, place), depth + 1) end
        return "[" .. concat(parts, ",") .. "]"
    end
    for key, field in next, value do
        if type(key) ~= "string" and type(key) ~= "number" then error("Cannot serialise table: table key must be a number or string", 0) end
        parts[#parts + 1] = encode(tostring(key), depth) .. ":" .. encode(field, depth + 1)
    end
    return "{" .. concat(parts, ",") .. "}"
end

cjson = {
    _NAME = "cjson", _VERSION = "2.1.0",
    null = host.null,
    encode = function(value) return encode(value, 0) end,
    decode = function(text) return raised(host.decode(text_of(text))) end,
}

local function command(must_be_known, ...)
    local words, count = { ... }, select("#", ...)
    if count == 0 then return { err = "ERR Please specify at least one argument for this redis lib call" } end
    for place = 1, count do
        local kind = type(words[place])
        if kind == "number" then
            words[place] = format("%.17g", words[place])
        elseif kind ~= "string" then
            return { err = "ERR Lua redis lib command arguments must be strings or integers" }
        end
    end
    return host.command(words, must_be_known)
end

redis = {
    LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
    REPL_NONE = 0, REPL_AOF = 1, REPL_REPLICA = 2, REPL_SLAVE = 2, REPL_ALL = 3,
    REDIS_VERSION = host.version, REDIS_VERSION_NUM = host.version_number,
    pcall = function(...) return command(false, ...) end,
    -- Redis ignores `breakpoint` and `debug` outside of its debugger.
    breakpoint = function() return false end,
    debug = function() end,
    -- Scripts written for versions before Redis 5 call this first.
    replicate_commands = function() return true end,
}

function redis.call(...)
    local reply = command(true, ...)
    if type(reply) == "table" and reply.err then
        reply.line = host.line()
        error(reply)
    end
    return reply
end

function redis.sha1hex(...)
    if select("#", ...) == 0 then error({ err = "ERR wrong number of arguments" }) end
    return host.sha1(is_text((...)) and text_of((...)) or "")
end

-- Validates the flags and otherwise ignores them, since every write is replicated.
function redis.set_repl(flags)
    flags = whole(flags)
    if flags < 0 or flags > 3 then error({ err = "ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE." }) end
end

function redis.status_reply(text)
    return is_text(text) and { ok = text_of(text) } or { err = "ERR wrong number or type of arguments" }
end

-- Builds an error reply. A message of a single word is prefixed with the error code ERR.
function redis.error_reply(text)
    if not is_text(text) then return { err = "ERR wrong number or type of arguments" } end
    text = text_of(text)
    if byte(text) == 45 then text = sub(text, 2) end
    return { err = raised(search(text, " ", 0, "plain")) and text or "ERR " .. text }
end

function redis.log(level, ...)
    if select("#", ...) == 0 then error({ err = "ERR redis.log() requires two arguments or more." }) end
    level = whole(level)
    if level < 0 or level > 3 then error({ err = "ERR Invalid debug level." }) end
    local values, texts = { ... }, {}
    for place = 1, select("#", ...) do
        if is_text(values[place]) then texts[#texts + 1] = values[place] end
    end
    host.log(concat(texts, " "))
end

lacks(string, "string.", { dump = 1 })
lacks(redis, "redis.", { acl_check_cmd = 1, setresp = 1 })
lacks(cjson, "cjson.", {
    decode_invalid_numbers = 1, decode_max_depth = 1, encode_invalid_numbers = 1, encode_keep_buffer = 1, encode_max_depth = 1,
    encode_number_precision = 1, encode_sparse_array = 1, new = 1,
})

KEYS, ARGV = host.keys, host.args
setmetatable(_G, {
    __index = function(_, name)
        if missing_globals[name] then lacked["nonexistent global variable '" .. name .. "'"] = name end
        error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
    end,
    __newindex = function() error("Attempt to modify a readonly table", 2) end,
    __metatable = false,
})

return function(script)
    local is_done, result = try(script)
    if is_done or type(result) == "table" then return is_done, result end
    local why = tostring(result)
    for pattern, name in next, lacked do
        if raised(search(why, pattern, 0, "first")) then host.lack(name) end
    end
    return false, { err = "ERR " .. why }
end
