"""A key-value store of one process: `store.py PORT FOLDER [stale | racy]`.

It adds each write to a file before it answers, and reads that file when it starts. With `stale`, reads see a copy of the
data that is up to half a second old. With `racy`, a compare-and-set lets go of the lock between comparing and setting.
"""
import http.server
import json
import sys
import threading
import time

port, folder, bugs = int(sys.argv[1]), sys.argv[2], sys.argv[3:]
lock, rows, copy = threading.RLock(), {}, {}
log = open(folder + "/log", "a+")


def apply(key, value):
    rows.pop(key, None)
    if value is not None:
        rows[key] = value


def age():
    global copy
    while True:
        with lock:
            copy = dict(rows)
        time.sleep(0.5)


class Store(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    # Head and body of an answer leave together.
    wbufsize = -1

    def do_GET(self):
        with lock:
            value = (copy if "stale" in bugs else rows).get(self.path)
        self.answer(404 if value is None else 200, value or "")

    def do_PUT(self):
        self.write(self.rfile.read(int(self.headers["content-length"])).decode())

    def do_POST(self):
        old, value = self.rfile.read(int(self.headers["content-length"])).decode().split(",")
        with lock:
            if rows.get(self.path) != old:
                return self.answer(412, "")
            if "racy" not in bugs:
                return self.write(value)
        time.sleep(0.2)
        self.write(value)

    def do_DELETE(self):
        self.write(None)

    def write(self, value):
        with lock:
            log.write(json.dumps([self.path, value]) + "\n")
            log.flush()
            apply(self.path, value)
        self.answer(200, "")

    def answer(self, status, body):
        self.send_response(status)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        pass


log.seek(0)
for line in log:
    apply(*json.loads(line))
threading.Thread(target=age, daemon=True).start()
http.server.ThreadingHTTPServer(("127.0.0.1", port), Store).serve_forever()
