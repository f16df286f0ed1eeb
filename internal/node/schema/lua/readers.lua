-- readers: tracks a key's readers on this node (R11). This is a library for the grants, held and
-- releases scripts.
--
-- A key's first reader is stored like any other owner. When a second reader joins, the key's owner
-- becomes all_readers, and the readers become entries in the sorted set quorumlock:readers:KEY,
-- each scored by its deadline in µs on this node's clock. Other programs therefore
-- see a key with one ordinary owner.
--
-- Rules:
--   R11 Each reader renews only its own entry. The key expires exactly when its last reader does.

-- readers returns this file's functions, which are created lazily as in queue.lua. now is this
-- node's time.
local made_readers
local function readers(now)
  if made_readers then
    return made_readers
  end
  local r = {}
  made_readers = r

  local function entries_of(key) return readers_prefix .. key end
  local function whole(number) return string.format('%.0f', number) end

  -- left_of returns the remaining time of a key's last reader in ms, or at most 0 if there is none.
  local function left_of(key)
    local deadline = redis.call('ZRANGE', entries_of(key), -1, -1, 'WITHSCORES')[2]
    return deadline and math.ceil((deadline - now) / 1000) or 0
  end

  -- expire makes a key and its entries expire together, in left ms.
  local function expire(key, left)
    redis.call('PEXPIRE', key, whole(left))
    redis.call('PEXPIRE', entries_of(key), whole(left))
  end

  -- has reports whether owner has an unexpired entry for a key.
  function r.has(key, owner)
    return tonumber(redis.call('ZSCORE', entries_of(key), owner) or 0) > now
  end

  -- keep sets owner's entry for a key to expire in ttl ms. It removes expired entries first,
  -- because Redis lets a script exceed maxmemory once it has called a delete command.
  function r.keep(key, owner, ttl)
    redis.call('ZREMRANGEBYSCORE', entries_of(key), 0, whole(now))
    redis.call('ZADD', entries_of(key), whole(now + ttl * 1000), owner)
    expire(key, left_of(key))
  end

  -- join adds owner to the readers of a key, whose value is holder.
  function r.join(key, holder, owner, ttl)
    if holder ~= all_readers then
      -- The next two calls are no-ops. If the Redis user is not allowed to run these commands, the
      -- script fails here, while the first reader still holds its key.
      r.has(key, holder)
      redis.call('ZREMRANGEBYSCORE', entries_of(key), 0, 0)
      local left = redis.call('PTTL', key) + 1 -- Redis cuts the time that is left to whole ms
      -- Entries may be left over from readers whose key was deleted.
      redis.call('DEL', entries_of(key))
      redis.call('ZADD', entries_of(key), whole(now + left * 1000), holder)
      redis.call('SET', key, all_readers, 'PX', whole(left))
      expire(key, left)
    end
    r.keep(key, owner, ttl)
  end

  -- leave removes owner's entry for a key, and returns nil if there was none. Otherwise it returns
  -- the other readers' remaining time in ms, and whether the key now expires sooner. If no time
  -- remains, the caller frees the key.
  function r.leave(key, owner)
    local before = left_of(key)
    if redis.call('ZREM', entries_of(key), owner) == 0 then
      return nil
    end
    local left = left_of(key)
    if left <= 0 then
      redis.call('DEL', entries_of(key))
    elseif left < before then
      expire(key, left)
    end
    return left, left < before
  end

  return r
end
