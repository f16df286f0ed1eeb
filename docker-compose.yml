# Five independent Redis masters for local experiments. They have no replicas, never evict keys, and sync
# every write to disk before replying. Start them with `make up`, which selects the image.
x-node: &node
  image: ${QUORUMLOCK_REDIS_IMAGE:-redis:7}
  working_dir: /data
  command:
    - redis-server
    - --bind
    - 0.0.0.0
    - --protected-mode
    - "no"
    - --save
    - ""
    - --appendonly
    - "yes"
    - --appendfsync
    - always
    - --maxmemory-policy
    - noeviction
  healthcheck:
    test: [CMD, redis-cli, ping]
    interval: 2s
    timeout: 1s
    retries: 15

services:
  redis-1:
    <<: *node
    ports: ["127.0.0.1:7101:6379"]
  redis-2:
    <<: *node
    ports: ["127.0.0.1:7102:6379"]
  redis-3:
    <<: *node
    ports: ["127.0.0.1:7103:6379"]
  redis-4:
    <<: *node
    ports: ["127.0.0.1:7104:6379"]
  redis-5:
    <<: *node
    ports: ["127.0.0.1:7105:6379"]
