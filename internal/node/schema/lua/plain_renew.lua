-- plain_renew: renews a key in Plain mode, if it still has its owner.
--
-- KEYS   1  the key
-- ARGV   1  the owner
--        2  the TTL in ms
--        3  if present, the key may expire sooner than before
--
-- Returns 1 if the key now lasts for the TTL, and otherwise its value, or '' if it is missing.
--
-- Rules:
--   R7  A renewal affects only a key that is still held, and never creates one. It does not shorten
--       the key, because it may arrive after a newer renewal with a later expiry.
local found = redis.call('GET', KEYS[1])
if found ~= ARGV[1] then
  return found or ''
end
-- A Redis user that was set up for another library may not be allowed to call PTTL.
local left = tonumber(redis.pcall('PTTL', KEYS[1])) or 0
if ARGV[3] or left < tonumber(ARGV[2]) then
  redis.call('PEXPIRE', KEYS[1], ARGV[2])
end
return 1
