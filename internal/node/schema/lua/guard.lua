-- guard: compares what a client knows about this node with what the node stores. This is a library
-- for the scripts that cast votes.
--
-- Rules:
--   R2  A client that receives a vote knows everything that the node knew about the generations.
--   R6  A node votes only for a client that has seen its current meta value.

-- reply_header returns the first element of a reply, or nil if the node's meta value or the
-- server's name differs from the client's. guard is the client's "META REVISION/NAME"; see
-- Info.Guard in servers.go. meta and servers are the values of quorumlock:meta and
-- quorumlock:servers, or false if missing. The result is now, or {now, servers} if the client has
-- another revision of that key.
local function reply_header(guard, meta, servers, now)
  local prefix = (meta or '') .. ' '
  if guard == prefix .. string.match(servers or '', '^[^ ]*') then
    return now
  end

  -- A server that had no name yet is still the same one.
  local known_meta, known_name = string.match(guard, '^(.* )%d*/?([^ ]*)$')
  local is_same = known_meta == prefix and (known_name == '' or known_name == string.match(servers or '', '/([^ ]*)'))
  return is_same and {now, servers or ''} or nil
end
