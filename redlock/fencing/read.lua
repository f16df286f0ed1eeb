-- Is put before a reader's script, and refuses a fence that is smaller than that of a writer.
--
-- KEYS and ARGV are as in fenced.lua, and so are the replies.
--
-- After a read, no writer with this fence or a smaller one may write. The key then has the value
-- "LEAST.00…0WRITTEN": the smallest fence that may still write, and the fence of the last write.
-- With twenty zeros, the number is LEAST. So fenced.lua of every version refuses those writers.
do
  local key, fence = table.remove(KEYS), tonumber(table.remove(ARGV))
  local stored = redis.call('GET', key) or '0'
  local written = string.match(stored, '%.0*(%d+)$') or stored
  if tonumber(written) > fence then
    return redis.error_reply('STALE ' .. written)
  elseif tonumber(stored) <= fence then
    redis.call('SET', key, string.format('%.0f', fence + 1) .. '.' .. string.rep('0', 20) .. written)
  end
end
