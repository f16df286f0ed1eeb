-- names: stores the names of processes. This is a library for the info and name scripts.

-- store_name stores the name of the client's process, given "PROCESS NAME" and MaxTTL in ms. A holder
-- sends a request at least once per TTL, so the name outlives all of its locks.
local function store_name(client_process, max_ttl)
  local process, name = string.match(client_process, '^(%S*) (.*)$')
  local key = name_prefix .. process
  if name ~= '' and redis.call('PTTL', key) < 2 * max_ttl + 30000 then
    redis.call('SET', key, name, 'PX', string.format('%.0f', 4 * max_ttl + 60000))
  end
end
