"""Generates a day of points for tests/soak/s3.sh, in the compressed format of `ctl backup --follow --compress`.

day_of_points.py POINT FOLDER    writes the points that follow the file POINT into FOLDER, and prints the rows that they leave

Each point adds keys, and changes a counter. The last one deletes most of the keys as a range. So a restore has to carry all rows
through the day, but writes few of them to the cluster.
"""

import gzip
import sys
import time
import zlib
from collections.abc import Iterator
from pathlib import Path

POINTS = 17_280
SECONDS_BETWEEN = 5
DELETED_ROWS_PER_POINT = 12
VALUE_BYTES = 4000


def kept_row(index: int) -> str:
    return f"day/kept/{index:05}\t{index}"


def changes(index: int) -> Iterator[str]:
    if index == POINTS:
        yield "# cleared day/deleted/\tday/deleted0"
    else:
        for row in range(DELETED_ROWS_PER_POINT):
            yield f"day/deleted/{row:02}/{index:05}\t{index:0{VALUE_BYTES}}"
    yield kept_row(index)
    yield f"day/points\t{index}"


def main(last_point: Path, folder: Path) -> None:
    number, _, since, _ = last_point.name.split("-")
    position = gzip.decompress(last_point.read_bytes()).decode().splitlines()[1]
    text_bytes = 0
    for index in range(1, POINTS + 1):
        second = int(number) + index * SECONDS_BETWEEN
        cut = f"{index:016x}"
        name = f"{second:010}-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime(second))}-{cut}-{since}.point"
        text = "\n".join([f"# matrixkv point {name}", position, *changes(index), ""]).encode()
        (folder / name).write_bytes(gzip.compress(text + f"# end {zlib.crc32(text):08x}\n".encode(), compresslevel=1))
        text_bytes += len(text)
        since = cut
        print(kept_row(index))
    print(f"day/points\t{POINTS}")
    print(f"{POINTS} points have {text_bytes >> 20} MB of text", file=sys.stderr)


main(Path(sys.argv[1]), Path(sys.argv[2]))
