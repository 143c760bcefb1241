-- The membership record in database 0, or its copy. The connection keeps its own database.
--
--   KEYS  the membership record, the metadata key

redis.call('SELECT', 0)
return redis.call('GET', KEYS[1]) or redis.call('HGET', KEYS[2], 'ring')
