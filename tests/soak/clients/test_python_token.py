"""examples/matrixkv.py sends its token in clear text only on a connection that has already answered in plain HTTP."""

import socketserver
import threading
import unittest

from matrixkv import Client, Refused

TOKEN = "the-token"
TLS_ALERT = b"\x15\x03\x03\x00\x02\x02\x32"
# The answer of nginx and of Go's servers to plain HTTP at a TLS port.
TLS_HINT = b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
EMPTY_PAGE = b'HTTP/1.1 200 OK\r\nContent-Length: 12\r\n\r\n{"rows": []}'


class Token(unittest.TestCase):
    def serve(self, *scripts: list[bytes]) -> Client:
        """A client of a server that sends the answers of one script on each connection. The last script repeats."""
        self.connections: list[list[str]] = []
        connections = self.connections

        class Handler(socketserver.StreamRequestHandler):
            def handle(self) -> None:
                requests: list[str] = []
                connections.append(requests)
                for answer in scripts[min(len(connections), len(scripts)) - 1]:
                    lines = []
                    while line := self.rfile.readline().strip():
                        lines.append(line.decode())
                    requests.append("\n".join(lines))
                    self.wfile.write(answer)

        server = socketserver.TCPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        self.addCleanup(server.server_close)
        self.addCleanup(server.shutdown)
        return Client([f"127.0.0.1:{server.server_address[1]}"], token=TOKEN, retry_for=0.1)

    def tokens(self) -> list[list[bool]]:
        """For each connection, which of its requests had the token."""
        return [[TOKEN in request for request in requests] for requests in self.connections]

    def test_a_tls_port_gets_no_token(self) -> None:
        calls = {"read": lambda db: db.get("k"), "write": lambda db: db.put("k", "v"), "watch": lambda db: next(db.watch())}
        for answer in TLS_ALERT, TLS_HINT, b"":
            for name, call in calls.items():
                with self.subTest(answer=answer, call=name):
                    with self.assertRaisesRegex(Refused, "pass `tls`"):
                        call(self.serve([answer]))
                    self.assertEqual({tuple(requests) for requests in self.tokens()}, {(False,)})

    def test_each_new_connection_is_checked_once(self) -> None:
        db = self.serve([EMPTY_PAGE] * 3, [TLS_ALERT])
        for _ in range(2):
            self.assertEqual(list(db.scan()), [])
        with self.assertRaises(Refused):
            list(db.scan())
        first, *later = self.tokens()
        self.assertEqual(first, [False, True, True])
        self.assertEqual({tuple(requests) for requests in later}, {(False,)})


if __name__ == "__main__":
    unittest.main()
