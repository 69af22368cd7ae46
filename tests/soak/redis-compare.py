#!/usr/bin/env python3
"""Sends the same random commands, transactions and scripts to a node and to a Redis server, and compares the replies byte by byte.
The server must also give the replies that tests/cluster/redis_replies.txt expects of a node.

usage: redis-compare.py HOST:PORT HOST:PORT [COMMANDS [SEED]]
"""
import random
import socket
import sys
from pathlib import Path

KEYS = [b"a", b"b", b"n", b"\xff\x00", b"long key"]
VALUES = [b"", b"0", b"7", b"-12", b"3.25", b"01", b"text", b"\xff\r\n\x00", b"9223372036854775807"]
NUMBERS = [b"0", b"1", b"-1", b"5", b"-5", b"100", b"9223372036854775807", b"x", b"1.5"]
# Lifetimes that are over at once, or not while this runs.
LIVES = [b"1000", b"5000", b"-1", b"0", b"x"]
PATTERN_PARTS = ["a", "b", ".", "%a", "%d", "%W", "[ab]", "[^a]", "[]a-c]", "[%d-]", "*", "+", "-", "?", "((a)b?)", ")", "()", "(a*)", "(.)",
                 "%1", "%b()", "%f[%w]", "^", "$", "%(", "["]
# Only whether a call fails is compared, since its error names a place in the library.
PATTERNS = b"""
local text, pattern, at, with = ARGV[1], ARGV[2], tonumber(ARGV[3]), ARGV[4]
local function try(f, ...) local all = {pcall(f, ...)} return all[1] and all or 'error' end
local function each() local all = {} for a, b in text:gmatch(pattern) do all[#all + 1] = {a, b} end return all end
return {try(string.find, text, pattern, at), try(string.find, text, pattern, at, true), try(string.match, text, pattern, at), try(each),
        try(string.gsub, text, pattern, with), try(string.gsub, text, pattern, {a = 'T', b = false}, at),
        try(string.gsub, text, pattern, function(a, b) return b end)}
"""
# What Redis makes of a number beyond 64 bits depends on the processor.
CALL = b"local reply = redis.pcall(unpack(ARGV)) return type(reply) == 'number' and tostring(reply) or reply"


class Server:
    def __init__(self, address):
        host, port = address.rsplit(":", 1)
        self.stream = socket.create_connection((host, int(port)), timeout=10)
        self.input = self.stream.makefile("rb")

    def ask(self, command):
        parts = [b"$%d\r\n%s\r\n" % (len(part), part) for part in command]
        self.stream.sendall(b"*%d\r\n" % len(command) + b"".join(parts))
        return self.reply()

    def reply(self):
        line = self.input.readline()
        assert line.endswith(b"\r\n"), "the connection was closed"
        kind, rest = line[:1], line[1:-2]
        if kind == b"$" and rest != b"-1":
            return line + self.input.read(int(rest) + 2)
        if kind == b"*" and rest != b"-1":
            return line + b"".join(self.reply() for _ in range(int(rest)))
        return line


def draw(rng):
    key, value, number, life = (rng.choice(of) for of in (KEYS, VALUES, NUMBERS, LIVES))
    keys = rng.choices(KEYS, k=rng.randint(1, 4))
    options = rng.choice([[], [], [b"NX"], [b"XX"], [b"GET"], [b"KEEPTTL"], [b"EX", life], [b"XX", b"GET", b"PX", life]])
    pairs = [part for name in keys for part in (name, rng.choice(VALUES))]
    return rng.choice([
        [b"GET", key], [b"SET", key, value] + options, [b"SETNX", key, value], [b"GETSET", key, value],
        [b"SETEX", key, life, value], [b"GETDEL", key], [b"GETEX", key] + rng.choice([[], [b"PERSIST"], [b"EX", b"1000"]]),
        [b"APPEND", key, value], [b"STRLEN", key], [b"GETRANGE", key, number, rng.choice(NUMBERS)],
        [b"SETRANGE", key, rng.choice([b"0", b"3", b"20", b"-1", b"x"]), value],
        [b"INCR", key], [b"DECR", key], [b"INCRBY", key, number], [b"DECRBY", key, number],
        # A key of its own: Redis rounds numbers of more than 18 digits, and the store does not.
        [b"INCRBYFLOAT", b"float", rng.choice([b"0.1", b"-2.5", b"3", b"x"])], [b"GETEX", b"float"],
        [b"MGET"] + keys, [b"MSET"] + pairs, [b"DEL"] + keys, [b"EXISTS"] + keys,
        [b"EXPIRE", key, life] + rng.choice([[], [b"NX"], [b"XX"], [b"GT"], [b"LT"], [b"XX", b"LT"], [b"NX", b"GT"]]),
        [b"TTL", key], [b"PERSIST", key], [b"TYPE", key], [b"DBSIZE"], [b"PING"], [b"ECHO", value],
        [b"GET"], [b"SET", key], [b"MSET", key], [b"EXPIRE", key],
        [b"MSETNX"] + pairs, [rng.choice([b"RENAME", b"RENAMENX", b"COPY"]), key, keys[0]], [b"COPY", key, keys[0], b"REPLACE"],
    ])


def draw_atomic(rng):
    """A command for a transaction or a script. A lifetime may come out differently there, since it cannot be asked for twice."""
    while (command := draw(rng))[0] in (b"DBSIZE", b"TTL") or command[-1] in (b"GT", b"LT"):
        pass
    return command


def draw_some(rng):
    kind = rng.randrange(10)
    if kind == 0:
        watch = [[b"WATCH"] + rng.choices(KEYS, k=2), draw_atomic(rng)] * rng.randrange(2)
        return watch + [[b"MULTI"]] + [draw_atomic(rng) for _ in range(rng.randrange(5))] + [[b"EXEC"]]
    if kind == 1:
        return [[b"EVAL", CALL, b"%d" % (len(KEYS) + 1), b"float"] + KEYS + draw_atomic(rng)]
    if kind < 5:
        text = "".join(rng.choices("aab1 (-)]", k=rng.randrange(9)))
        pattern = "".join(rng.choices(PATTERN_PARTS, k=rng.randrange(5)))
        args = [text, pattern, str(rng.randint(-3, 9)), rng.choice(["", "<%0>", "%1%%", "%2", "x%y"])]
        return [[b"EVAL", PATTERNS, b"0"] + [arg.encode() for arg in args]]
    return [draw(rng)]


def check_list(address):
    for paragraph in (Path(__file__).parent / "../cluster/redis_replies.txt").read_text().split("\n\n"):
        server = Server(address)
        server.ask([b"FLUSHDB"])
        for case in [] if paragraph.startswith("# Only here") else paragraph.splitlines():
            if not case.startswith("#"):
                command, expected = case.split(" => ")
                server.stream.sendall(command.encode() + b"\r\n")
                actual = server.reply().decode().replace("\r\n", " ").rstrip()
                if not (actual.startswith(expected[:-3]) if expected.endswith("...") else actual == expected):
                    yield f"the list is wrong: Redis answers {command} with {actual}"


def main():
    servers = [Server(address) for address in sys.argv[1:3]]
    count = int(sys.argv[3]) if len(sys.argv) > 3 else 20000
    seed = int(sys.argv[4]) if len(sys.argv) > 4 else 1
    rng = random.Random(seed)
    if wrong := list(check_list(sys.argv[2])):
        sys.exit("\n".join(wrong))
    for server in servers:
        server.ask([b"FLUSHDB"])
    commands = []
    while len(commands) < count:
        commands += draw_some(rng)
    for number, command in enumerate(commands):
        ours, theirs = (server.ask(command) for server in servers)
        if command[0] == b"TTL" and ours != theirs:
            # A second may end between the two.
            near = abs(int(ours[1:]) - int(theirs[1:])) <= 1
            ours = theirs if near else ours
        if ours != theirs:
            sys.exit(f"command {number} of seed {seed}, {command}: {ours!r} instead of {theirs!r}")
    print(f"{count} commands have the same replies")


main()
