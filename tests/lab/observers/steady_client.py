"""Requests URLs at a steady rate until it is killed: steady_client.py PER_SECOND URL…

Each request has a thread and a connection of its own, so a slow answer does not lower the rate. For
each, it prints when it began, the URL, and the answer or the error.
"""

import itertools
import os
import sys
import threading
import time
import urllib.request

TIMEOUT_S = 40


def request(url: str) -> None:
    began = time.time()
    try:
        with urllib.request.urlopen(url, timeout=TIMEOUT_S) as response:
            answer = response.read().decode().strip()
    except Exception as error:  # noqa: BLE001  every failure is a result
        answer = f"failed: {error}"
    os.write(1, f"{began} {url} {answer!r}\n".encode())


if __name__ == "__main__":
    urls = sys.argv[2:]
    start, interval_s = time.monotonic(), 1 / float(sys.argv[1]) / len(urls)
    for number, url in enumerate(itertools.cycle(urls)):
        time.sleep(max(start + number * interval_s - time.monotonic(), 0))  # the rate
        threading.Thread(target=request, args=(url,), daemon=True).start()
