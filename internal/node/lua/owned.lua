-- owned: the first part of the script that releases locks. A release deletes a key that still has
-- its owner, or reserves the key for a waiting process. This part is the fast path for invocations
-- in which every key has its owner and no process waits, and leaves all other invocations to
-- releases.lua.
--
-- KEYS   1    quorumlock:tombstones
--        2    quorumlock:waiting
--        3-   the keys to release
-- ARGV   1-2  as in queue.lua
--        3    until when a grant of one of these owners may still arrive, in µs of this node's
--             clock; '0' if none can
--        4-   for each key its owner: that of KEYS[i] is ARGV[i + 1]. The owner 'reserved for ID'
--             means that the process leaves the key's queue.
--        If nothing follows, all owners are ordinary ones, and no key is a slot. Otherwise options
--        follow for each key, which are '' or JSON with
--          since, began, reserve  this is an undo, and the process gets its place in the queue
--                      back: see enqueue in queue.lua
--          next_owner  a ticket that gets the key back; the key is not deleted
--          next_tombstone  the tombstone of next_owner. If it exists, the key is released instead.
--          left        the TTL for next_owner in ms; if this is missing, the key keeps its TTL
--          twice       a grant of this owner was sent twice, and one copy may still arrive
--          tombstone   a key to store for tombstone_ms, which refuses regrants and copies of the owner.
--                      Its value is 'released' if a release has found the owner here.
--        The options are followed by the time for which another client's grant may be under way, in µs.
--
-- Replies nothing if every key had its owner. Otherwise it replies 1 for each key that is released,
-- 2 if the tombstone shows that the key was released earlier, and 0 for each other key. A key that is
-- reserved for this process is released as well, because the process has acquired the lock without
-- this node, or has given up.
--
-- Rules:
--   Redlock: a key is deleted only if it has the value that this client stored.
--   R4  A release that finds nothing may have overtaken its grant, which was sent on a connection
--       that broke. The owner is then stored in quorumlock:tombstones until the node would refuse
--       that grant as too late. The list keeps its newest 32 KiB.
--   R11 A reader frees the key only if it is the key's last reader.
local KEYS, ARGV, redis = KEYS, ARGV, redis -- locals are faster
local found = redis.call('MGET', unpack(KEYS))
local any_waiting, has_options = found[2], #ARGV ~= #KEYS + 1
local fast_path = not has_options and not any_waiting
for i = 3, fast_path and #KEYS or 0 do
  fast_path = fast_path and found[i] == ARGV[i + 1] -- the owner of KEYS[i]
end
if fast_path then
  redis.call('DEL', unpack(KEYS, 3))
  return {}
end
