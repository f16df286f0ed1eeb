"""Redlock with redis-py 4 or later. Its locks exclude quorumlock's, but have no fencing tokens.

    with Lock([connect(address) for address in addresses], "orders/42") as lock:
        for step in steps:
            if not lock.left():
                raise RuntimeError("the lock was lost")
            step()

As a program, it holds KEY until it reads a line: python3 redlock.py KEY ADDRESS...
"""
import argparse
import os
import select
import sys
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

NODE_TIMEOUT = 1.0  # seconds

IF_OWNER = "if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end "
EXTEND = IF_OWNER + "return redis.call('PEXPIRE', KEYS[1], ARGV[2])"
RELEASE = IF_OWNER + "return redis.call('DEL', KEYS[1])"


class Held(Exception):
    """Another owner holds the key. Try again later."""


class NoQuorum(Exception):
    """Too few nodes answered in time. The message includes each node's error."""


def connect(address):
    """Returns a client for host:port or a URL. It authenticates like the redlock command."""
    password = os.environ.get("REDLOCK_PASSWORD")
    if os.environ.get("REDLOCK_PASSWORD_FILE"):
        with open(os.environ["REDLOCK_PASSWORD_FILE"]) as file:
            password = file.read().rstrip("\r\n")

    return redis.Redis.from_url(
        address if "://" in address else "redis://" + address,
        username=os.environ.get("REDLOCK_USER"),
        password=password,
        socket_timeout=NODE_TIMEOUT,
        socket_connect_timeout=NODE_TIMEOUT,
        # redis-py 6 repeats commands by default: a node that hangs would use up the lease, and a
        # second SET NX would take the first one's key for another owner's.
        retry=Retry(NoBackoff(), 0),
    )


class Lock:
    """One attempt to lock key, for a with statement, which raises Held or NoQuorum.

    A thread renews the lease until the statement ends. ttl is in seconds, and must not be longer
    than the nodes' MaxTTL.
    """

    def __init__(self, nodes, key, ttl=10.0):
        self._nodes = nodes
        self._need = len(nodes) // 2 + 1
        self._key = key
        self._ttl = ttl
        self._ttl_ms = int(ttl * 1000)
        self._owner = uuid.uuid4().hex
        self._until = 0.0  # the end of the lease, on the time.monotonic clock
        self._mutex = threading.Lock()  # guards _until, so that an expired lease stays expired
        self._ended = threading.Event()
        self._extender = threading.Thread(target=self._keep_extending, daemon=True)

    def left(self):
        """Returns how many seconds the lease is still valid, or 0 if it has expired."""
        with self._mutex:
            return max(0.0, self._until - time.monotonic())

    def __enter__(self):
        until = self._window()
        granted, errors = self._ask("SET", self._key, self._owner, "NX", "PX", self._ttl_ms)
        if granted >= self._need and time.monotonic() < until:
            self._until = until
            self._extender.start()
            return self

        self._release()
        if granted >= self._need:
            raise NoQuorum("no majority before the lease expired")
        if len(self._nodes) - len(errors) < self._need:
            raise NoQuorum("no quorum: " + "; ".join(errors))
        raise Held(self._key)

    def __exit__(self, *_):
        self._ended.set()
        self._extender.join()
        self._until = 0.0
        self._release()

    def _window(self):
        """Returns the end of a lease requested now. A fifth of the TTL allows for clock drift."""
        return time.monotonic() + self._ttl * 0.8

    def _keep_extending(self):
        while not self._ended.wait(self._ttl / 10) and self.left():
            until = self._window()
            extended, errors = self._ask("EVAL", EXTEND, 1, self._key, self._owner, self._ttl_ms)
            with self._mutex:
                if extended + len(errors) < self._need:  # too many nodes lack the key
                    self._until = 0.0
                elif extended >= self._need and time.monotonic() < self._until:
                    self._until = until

    def _release(self):
        """Releases the key on all nodes: one that has not answered may have granted it."""
        self._ask("EVAL", RELEASE, 1, self._key, self._owner)

    def _ask(self, *command):
        """Sends a command to all nodes at once. Returns how many succeeded, and the errors."""
        with ThreadPoolExecutor(len(self._nodes)) as threads:
            replies = [threads.submit(node.execute_command, *command) for node in self._nodes]

        done = 0
        errors = []
        for number, reply in enumerate(replies, 1):
            try:
                done += bool(reply.result())
            except redis.RedisError as error:
                errors.append(f"node {number}: {error}")
        return done, errors


def main():
    parser = argparse.ArgumentParser(description="Holds a key until it reads a line.")
    parser.add_argument("--ttl", type=float, default=10.0, help="seconds, at most MaxTTL")
    parser.add_argument("key")
    parser.add_argument("address", nargs="+", help="host:port, or a URL")
    args = parser.parse_args()

    nodes = [connect(address) for address in args.address]
    try:
        with Lock(nodes, args.key, args.ttl) as lock:
            print("locked", flush=True)
            while not select.select([sys.stdin], [], [], 0.1)[0]:
                if not lock.left():
                    sys.exit("the lock was lost")
    except Held:
        print("held")
    except NoQuorum as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
