-- strings: scans the keys that could be locks. This is a library for the operator's scripts.

-- scan_strings returns one page of SCAN's reply, with only the keys that match the pattern
-- and contain strings.
local function scan_strings(cursor, pattern, count)
  local page = redis.pcall('SCAN', cursor, 'MATCH', pattern, 'COUNT', count, 'TYPE', 'string')
  if page and page[1] then
    return page
  end

  -- Some servers, such as Redis 5, lack the TYPE option. Any other error recurs here. The option is
  -- preferable, because it needs no permission for the keys that it omits.
  page = redis.call('SCAN', cursor, 'MATCH', pattern, 'COUNT', count)
  local strings = {}
  for _, key in ipairs(page[2]) do
    if redis.call('TYPE', key).ok == 'string' then
      strings[#strings + 1] = key
    end
  end
  return {page[1], strings}
end
