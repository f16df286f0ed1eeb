-- used: scans one page of keys for evidence that this server has granted locks. It changes nothing.
--
-- KEYS   none
-- ARGV   the cursor; the restart wait in ms
--
-- Replies {cursor, sign, key, left}: the next cursor; and 'fences' if the server has fence counters,
-- 'unreadable' for a key that the Redis user may not read, 'lock' for a key that expires in left ms,
-- or '' if it has found nothing.
--
-- Rule: any string that expires within the restart wait may be a lock, because other libraries
-- choose other owner ids. So is a key with one of our owners and a longer expiry, which Plain mode
-- stores without a fence counter. A restart wait is ended only if no such key exists (R6).
local cursor, restart_wait = ARGV[1], tonumber(ARGV[2])

if redis.call('EXISTS', fences_key) == 1 then
  return {'0', 'fences', '', '0'}
end
local function begins(text, with) return string.sub(text, 1, #with) == with end

-- has_our_owner reports whether a key contains a UUID of version 8.
local function has_our_owner(key)
  local value = redis.pcall('GETRANGE', key, 0, 36)
  return type(value) == 'string' and #value == 36 and string.find(value, '^%x+%-%x+%-8%x+%-%x+%-%x+$') ~= nil
end

local page = scan_strings(cursor, '*', 1000)
for _, key in ipairs(page[2]) do
  local internal = begins(key, own_prefix) and not begins(key, slot_prefix)
  if key ~= '' and not internal then
    local left = redis.pcall('PTTL', key)
    if type(left) ~= 'number' then
      return {'0', 'unreadable', key, '0'}
    elseif left > 0 and (left <= restart_wait or has_our_owner(key)) then
      return {'0', 'lock', key, string.format('%.0f', left)}
    end
  end
end
return {page[1], '', '', '0'}
