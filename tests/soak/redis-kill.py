#!/usr/bin/env python3
"""Clients count with INCR and write values with SET, while nodes are killed. Each acknowledged command must have happened once, and no
other one more often than it was sent.

usage: redis-kill.py SECONDS PORT...
"""
import sys
import threading
import time

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

CLIENTS = 8


class Client(threading.Thread):
    def __init__(self, number, ports, until):
        super().__init__()
        self.counter, self.register = f"counter-{number}", f"register-{number}"
        self.ports, self.until, self.turn = ports, until, number
        # Commands that were acknowledged, and those that may have happened.
        self.done = self.unknown = 0
        # Values that the register may have.
        self.possible = [None]
        self.wrong = None

    def ask(self, *command):
        """The reply. None if the command did not happen, and an exception if it may have."""
        self.turn += 1
        port = self.ports[self.turn % len(self.ports)]
        try:
            store = redis.Redis(port=port, socket_timeout=5, retry=Retry(NoBackoff(), 0))
            store.ping()
        except redis.ConnectionError:
            time.sleep(0.02)
            return None
        try:
            return store.execute_command(*command)
        except (redis.exceptions.BusyLoadingError, redis.ResponseError) as error:
            if str(error).startswith("UNKNOWN"):
                raise redis.ConnectionError(str(error)) from error
            return None
        finally:
            store.close()

    def count(self):
        try:
            now = self.ask("INCR", self.counter)
        except (redis.ConnectionError, redis.TimeoutError):
            self.unknown += 1
            return
        if now is not None:
            self.done += 1
            if not self.done <= now <= self.done + self.unknown:
                self.wrong = f"{self.counter} is {now} after {self.done} and perhaps {self.unknown} more"

    def write(self, value):
        try:
            if self.ask("SET", self.register, value) is not None:
                self.possible = [value]
        except (redis.ConnectionError, redis.TimeoutError):
            self.possible.append(value)

    def read(self):
        try:
            found = self.ask("MGET", self.register)
        except (redis.ConnectionError, redis.TimeoutError):
            return
        if found is not None:
            value = found[0] and found[0].decode()
            if value not in self.possible:
                self.wrong = f"{self.register} is {value}, and may be {self.possible}"

    def run(self):
        number = 0
        while time.monotonic() < self.until and not self.wrong:
            number += 1
            self.count()
            self.write(f"value-{number}")
            self.read()


def main():
    until = time.monotonic() + float(sys.argv[1])
    clients = [Client(number, [int(port) for port in sys.argv[2:]], until) for number in range(CLIENTS)]
    for client in clients:
        client.start()
    for client in clients:
        client.join()
    wrong = [client.wrong for client in clients if client.wrong]
    done, unknown = sum(client.done for client in clients), sum(client.unknown for client in clients)
    print(f"{done} numbers counted, {unknown} perhaps")
    sys.exit("\n".join(wrong) or (0 if done > 100 else "hardly anything was done"))


main()
