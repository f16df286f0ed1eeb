-- read: stands before a reader's script, and refuses a fence that is smaller than that of a writer.
--
-- KEYS, ARGV and the replies are as in fenced.lua, but without the lane and the call, because a read
-- may run twice.
--
-- After a read, no writer with the reader's fence or a smaller one may write. The key then has the
-- value "LEAST.00…0WRITTEN": the smallest fence that may still write, and the fence of the last
-- write. Behind twenty zeros the fraction is too small for a Lua number, so tonumber returns LEAST.
-- That is why fenced.lua of every version refuses those writers without knowing this form.
do
  local key, fence = table.remove(KEYS), tonumber(table.remove(ARGV))
  local stored = redis.call('GET', key) or '0'
  local written = string.match(stored, '%.0*(%d+)$') or stored
  if tonumber(written) > fence then
    return redis.error_reply(stale_text or 'STALE ' .. written)
  elseif tonumber(stored) <= fence then
    redis.call('SET', key, string.format('%.0f', fence + 1) .. '.' .. string.rep('0', 20) .. written)
  end
end
