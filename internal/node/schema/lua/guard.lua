-- guard: compares what a client knows about this node with what the node stores. This is a library
-- for the scripts that cast votes.
--
-- Rules:
--   R2  A client that receives a vote knows everything that the node knew about the generations.
--   R6  A node votes only for a client that has seen its current meta value.

-- reply_header returns the first element of a reply, or nil if the node's meta value differs from the
-- client's. guard is the client's "META VERSION"; see Info.Guard in servers.go. meta and servers are
-- the values of quorumlock:meta and quorumlock:servers, or false if missing. The result is now, or
-- {now, servers} if the client has another version of that key.
local function reply_header(guard, meta, servers, now)
  local prefix = (meta or '') .. ' '
  if guard == prefix .. string.match(servers or '', '^[^ ]*') then
    return now
  end
  return string.match(guard, '^.* ') == prefix and {now, servers or ''} or nil
end
