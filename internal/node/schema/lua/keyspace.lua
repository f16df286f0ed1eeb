-- keyspace: is prepended to every script in a cluster, so that scripts need not know about hash
-- tags. It shadows KEYS, ARGV and redis with versions that add the node's prefix to the keys and
-- channels of every command.
--
-- KEYS   the prefix
-- ARGV   the number of keys, the keys themselves, and then the script's own arguments
--
-- Returns the script's reply.
--
-- Rules:
--   R14 The prefix itself never exists as a key. While the slot is being migrated, the server
--       therefore always answers ASK, and never runs a script on only some of the keys.
local KEYS, ARGV, redis = (function(prefix, given, server)
  local count = tonumber(given[1])
  local keys, args = {}, {}
  for i = 2, #given do
    if i <= count + 1 then
      keys[i - 1] = given[i]
    else
      args[i - 1 - count] = given[i]
    end
  end
  -- prefixed wraps redis.call or redis.pcall. Most commands take a single key or channel as their
  -- first argument.
  local function prefixed(call)
    return function(name, first, ...)
      if name == 'TIME' or name == 'INFO' then
        return call(unpack({name, first}))
      elseif name == 'PUBSUB' then -- a subcommand, and then a channel
        return call(name, first, prefix .. (...))
      elseif name == 'SCAN' then -- a cursor, and then MATCH and a pattern
        local page = call(name, first, 'MATCH', prefix .. select(2, ...), select(3, ...))
        for i, key in ipairs(page[2] or {}) do -- an error has no keys
          page[2][i] = string.sub(key, #prefix + 1)
        end
        return page
      elseif name == 'MGET' or name == 'DEL' or name == 'EXISTS' then
        local all = {first, ...}
        for i = 1, #all do
          all[i] = prefix .. all[i]
        end
        return call(name, unpack(all))
      end
      return call(name, prefix .. first, ...)
    end
  end
  return keys, args, {call = prefixed(server.call), pcall = prefixed(server.pcall)}
end)(KEYS[1], ARGV, redis)
