-- scan: scans a few pages of keys, and replies the locks among them. It changes nothing.
--
-- KEYS   none
-- ARGV   the cursor; what the names of locks begin with; the restart wait in ms
--
-- Replies {cursor, count, unreadable, key, value, left, ...}: the next cursor; about how many keys it
-- has scanned; a key that the Redis user may not read, or ''; and then each lock, with the ms that it
-- has left.
--
-- Rule: the value is '' unless it is ours or a UUID, because other programs' values may be secret.
local cursor, prefix, restart_wait = ARGV[1], ARGV[2], tonumber(ARGV[3])

local function begins(text, with) return string.sub(text, 1, #with) == with end

-- wanted reports whether a key is a caller's or a slot of a semaphore, and has the prefix. A slot
-- also has it if the name of its semaphore does.
local function wanted(key)
  if begins(key, slot_prefix .. '{') then
    return begins(key, prefix) or begins(key, slot_prefix .. '{' .. prefix)
  end
  local of_caller = key ~= '' and not begins(key, own_prefix)
  return of_caller and begins(key, prefix)
end

-- A script blocks the server, so this one stops after a fixed amount of work. The costs are about
-- those in microseconds: to scan a key, to look up its expiry, and to read its value.
local budget, scan_cost, expiry_cost, value_cost = 4400, 1, 2, 3
local page_size, spent = 200, 0
local reply = {cursor, 0, ''}

-- add_if_lock returns an error if the scan cannot continue.
local function add_if_lock(key)
  -- PTTL comes first: it does not count as a use of the key, by which a cache decides what to
  -- evict.
  local left = redis.pcall('PTTL', key)
  spent = spent + expiry_cost
  if type(left) == 'number' and left < 0 then
    return
  elseif type(left) == 'table' and string.find(left.err, 'undeclared') then
    return left -- This server lets a script read none of the keys that it finds.
  end
  local value = type(left) == 'number' and beginning(key)
  spent = spent + value_cost
  if type(value) ~= 'string' then
    reply[3] = key
  elseif is_lock(value, left, restart_wait) then
    local may_show = is_ours(value) or is_uuid(value)
    reply[#reply + 1] = key
    reply[#reply + 1] = may_show and value or ''
    reply[#reply + 1] = left
  end
end

local pattern = prefix == '' and '*' or '*' .. string.gsub(prefix, '[%*%?%[%]\\]', '\\%0') .. '*'
repeat
  local page = scan_strings(reply[1], pattern, page_size)
  reply[1] = page[1]
  reply[2] = reply[2] + (prefix == '' and #page[2] or page_size)
  spent = spent + scan_cost * page_size

  for _, key in ipairs(page[2]) do
    local failure = wanted(key) and add_if_lock(key)
    if failure then
      return failure
    end
  end
until reply[1] == '0' or spent >= budget
return reply
