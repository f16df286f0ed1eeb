-- grants: the second part of the grant script, for invocations that the fast path does not handle.
-- See free.lua for the keys, arguments, replies and rules. This file uses the variables in
-- free.lua, and the functions in queue.lua, slots.lua and readers.lua.
--
-- Writers' grants are decided first, and written together at the end. Until then, the tables fences
-- and owners hold the pending writes. They take precedence over counters and found, which were read
-- from the node.
local found = redis.call('MGET', unpack(KEYS)) -- indexed like KEYS
local any_waiting, tombstones = found[3], found[4]
local fences, owners = {}, {} -- what this invocation changes: by field, and by key
local counter_writes, key_writes = {}, {} -- the same, as arguments of HSET and of SET
local reply, as_proposed = {header}, true
cached_clock, cached_meta = now, meta -- saves queue.lua from reading them again
local undone = {} -- the owners whose undo has arrived before their grant (R4)
if tombstones then
  for owner in string.gmatch(tombstones, '%S+') do
    undone[owner] = true
  end
end

-- refuse returns the reply for a grant whose key is taken. The key is the n-th in the invocation
-- and the index-th in its grant. If the process is waiting, refuse adds it to the key's queue and
-- notifies the holder. The first process in a semaphore's queue is told when the next slot expires.
local function refuse(n, index, holder, options)
  local key = KEYS[4 + n]
  local before = options.since and queue().enqueue(key, options.since, options.began, options.reserve) or -1
  local reply = {redis.call('PTTL', key), index, holder or '', before, queue().name_of(holder or '', key)}
  if before >= 0 then
    queue().want(holder or '', key)
  end
  if options.slots then
    local seen = slots().scan(key, options.slots, before == 0)
    reply[6] = seen.taken
    if before == 0 then
      reply[1] = math.min(reply[1], slots().first_expiry(seen))
    end
  end
  return reply
end

-- node_refusal returns the reply for a grant that this node must refuse even if the keys are free.
-- For any other grant it returns nil.
local function node_refusal(owner, proposal, options)
  if undone[owner] then
    return 0
  elseif options.held and now > options.deadline then
    return 0
  elseif options.tombstone and redis.call('EXISTS', options.tombstone) == 1 then
    return 0
  elseif now < ready and not options.held then
    -- The node is in its restart wait (R6). This applies to a resume too, because the node may have
    -- lost the record of the ticket's use.
    return 'new'
  elseif proposal > 1 and now_ticks > proposal + max_ahead then
    return 'ahead'
  end
end

-- grant decides a writer's grant for the keys KEYS[4 + first] through KEYS[4 + last]. It returns
-- the reply, and appends the resulting writes to counter_writes and key_writes.
local function grant(first, last, owner, ttl, proposal_text, proposal, options)
  local fence, repeated = 0, true -- repeated: the owner has all keys already (R3)
  for n = first, last do
    local holder = owners[KEYS[4 + n]] or found[4 + n]
    -- A caller that holds the lease takes precedence over processes waiting for the key.
    local overrides = options.held and holder and string.find(holder, any_reservation)
    local free = not holder or holder == own_reservation or overrides
    if not free and holder ~= owner then
      -- may_replace is searched as a string. Owners are at least 36 characters long, so a shorter
      -- value is not an owner, even if it matches part of may_replace.
      local replaces = options.may_replace and #holder >= 36 and string.find(options.may_replace, holder, 1, true)
      if not replaces then
        return refuse(n, n - first + 1, holder, options)
      end
    elseif free and options.resume then
      -- Another client may have held the key since the ticket was issued.
      return refuse(n, n - first + 1, nil, options)
    elseif not holder and (first < last or options.may_replace) and redis.call('EXISTS', KEYS[4 + n]) == 1 then
      -- The key is not a string, so MGET did not return it. A single-key grant detects this with
      -- SET NX below, but a multi-key grant must be refused before any of its keys is written.
      return refuse(n, n - first + 1, nil, options)
    end
    repeated = repeated and holder == owner
    local counter = fences[fields[n]] or tonumber(counters[n])
    local is_current = counter and counter >= ready_ticks -- otherwise it starts at the clock (R5)
    fence = math.max(fence, counter or 0, is_current and 0 or now_ticks)
  end
  local left = options.resume and redis.call('PTTL', KEYS[4 + first])
  if left then
    -- A resume must work even if the node's memory is full. Redis lets a script exceed maxmemory
    -- once it has called a delete command, even for a key that does not exist.
    redis.call('DEL', no_key)
    ttl = string.format('%.0f', math.max(left, tonumber(ttl)))
    for tombstone in string.gmatch(options.tombstones or '', '%S+') do
      redis.call('SET', tombstone, 1, 'PX', tombstone_ms)
    end
  elseif repeated then
    -- A late grant or regrant must not shorten a TTL that has since been renewed.
    ttl = string.format('%.0f', math.max(redis.call('PTTL', KEYS[4 + first]), tonumber(ttl)))
  end
  local other_limit = options.slots and slots().take(KEYS[4 + first], options.slots, ttl)
  if other_limit then
    return options.resume and refuse(first, 1, nil, options) or {other_limit}
  end
  if not repeated then
    fence = math.max(fence + 1, math.min(proposal, now_ticks + max_fence_ahead))
  end
  if options.since then
    -- The grant removes the process from the queue. If it loses the round, its undo puts it back.
    queue().dequeued(redis.call('ZREM', queue().key_of(KEYS[4 + first]), process))
  end
  local text = fence == proposal and proposal_text or string.format('%.0f', fence)
  for n = first, last do
    local key, field = KEYS[4 + n], fields[n]
    key_writes[#key_writes + 1] = {key = key, owner = owner, ttl = ttl, free = not (found[4 + n] or owners[key]), at = #reply + 1}
    counter_writes[#counter_writes + 1] = field
    counter_writes[#counter_writes + 1] = text
    fences[field], owners[key] = fence, owner
  end
  return left and {fence, left} or fence
end

-- grant_reader decides a reader's grant, whose only key is the n-th in the invocation. It takes the
-- same arguments as grant, but writes immediately, because the next reader in the invocation may
-- join this one.
local function grant_reader(n, _, owner, ttl, _, proposal, options)
  local key, field, q = KEYS[4 + n], fields[n], queue()
  local holder = owners[key] or found[4 + n]
  local joins = holder and holder ~= owner and q.is_reader(holder)
  local is_reserved = holder and string.find(holder, any_reservation)
  -- A reservation for the readers of any process admits all readers.
  local takes_reservation = is_reserved and (options.held or is_readers_id(holder))
  if holder and holder ~= owner and not joins and not takes_reservation then
    return refuse(n, 1, holder, options)
  elseif not holder and redis.call('EXISTS', key) == 1 then -- it holds no string
    return refuse(n, 1, nil, options)
  end
  -- Readers do not renew the queue's TTL, so a writer whose machine has vanished blocks them only
  -- until the queue expires.
  local before = options.since and q.enqueue(key, options.since, options.began, options.reserve, true) or -1
  local skips_queue = options.held or holder == own_reservation or holder == owner
  local writer, died
  if any_waiting and not skips_queue then
    writer, died = q.writer_before(key)
  end
  if writer then
    if not holder then
      -- The key has expired, which notifies nobody, so hand it off here.
      q.reserve(key)
      holder = redis.call('GET', key)
      owners[key] = holder
    end
    return {redis.call('PTTL', key), 1, holder or '', before, q.name_of(holder or '', key), '', q.name_of_process(writer)}
  end
  local fence = fences[field] or tonumber(counters[n]) or 0
  if fence < ready_ticks then
    fence = math.max(fence, now_ticks, math.min(proposal, now_ticks + max_fence_ahead))
    fences[field] = fence
    redis.call('HSET', KEYS[2], field, string.format('%.0f', fence))
  end
  local is_back = options.held and (holder == owner or (holder == all_readers and readers(now).has(key, owner)))
  if is_back then
    return fence -- A late regrant must not take back what an extend has given since.
  elseif joins then
    readers(now).join(key, holder, owner, ttl)
  else
    redis.call('SET', key, owner, 'PX', ttl)
  end
  owners[key] = joins and all_readers or owner
  if options.since then
    q.dequeued(redis.call('ZREM', q.key_of(key), process))
  end
  if any_waiting and (died or not joins) then
    -- Queued readers may join now, either because the key has its first reader or because the
    -- writers ahead of them have died.
    q.wake_readers(key)
  end
  return fence
end

local decide = for_readers and grant_reader or grant
local first, arg, no_options = 1, options_at, {}
while first <= count do
  local ttl, json = ARGV[arg + 1] or common_ttl, ARGV[arg + 2] or ''
  local options = json ~= '' and cjson.decode(json) or no_options
  local last = first + (options.keys or 1) - 1
  local owner, proposal_text = ARGV[owners_at + first], ARGV[5 + 2 * first]
  local proposal = tonumber(proposal_text)
  local result = node_refusal(owner, proposal, options) or decide(first, last, owner, ttl, proposal_text, proposal, options)
  as_proposed = as_proposed and result == proposal
  reply[#reply + 1] = result
  first, arg = last + 1, arg + 2
end
if #counter_writes > 0 then
  redis.call('HSET', KEYS[2], unpack(counter_writes))
end
for _, write in ipairs(key_writes) do
  if not write.free then
    redis.call('SET', write.key, write.owner, 'PX', write.ttl)
  elseif not redis.call('SET', write.key, write.owner, 'PX', write.ttl, 'NX') then
    -- The key is not a string, so MGET did not return it. Turn the grant into a refusal.
    reply[write.at] = {redis.call('PTTL', write.key), 1, ''}
    as_proposed = false
  end
end
return as_proposed and {header} or reply
