-- name: stores the name of the client's process, in a pipeline whose recheck stands in for info.lua.
-- Requires names.lua.
--
-- KEYS   none
-- ARGV   the arguments of store_name
--
-- Returns 1.
redis.call('DEL', no_key) -- Redis lets a script exceed maxmemory once it has called a delete command.
store_name(ARGV[1], tonumber(ARGV[2]))
return 1
