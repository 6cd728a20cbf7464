"""A link with a delay. It is a proxy, so it has neither losses nor the slow start and the window of TCP."""

import contextlib
import queue
import socket
import threading
import time


@contextlib.contextmanager
def delayed(port, seconds):
    """Yields a port that leads to `port`, with this delay in each direction."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        background(accept, listener, port, seconds)
        yield listener.getsockname()[1]
        listener.shutdown(socket.SHUT_RDWR)


def accept(listener, port, seconds):
    while True:
        background(connect, listener.accept()[0], port, seconds)


def connect(near, port, seconds):
    with near, socket.create_connection(("127.0.0.1", port)) as far:
        background(forward, far, near, seconds)
        forward(near, far, seconds)


def forward(source, sink, seconds):
    in_flight = queue.SimpleQueue()
    background(receive, source, in_flight)
    sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for received, data in iter(in_flight.get, None):
        time.sleep(max(0, received + seconds - time.monotonic()))
        sink.sendall(data)
    sink.shutdown(socket.SHUT_RDWR)


def receive(source, in_flight):
    try:
        while data := source.recv(1 << 20):
            in_flight.put((time.monotonic(), data))
    finally:
        in_flight.put(None)


def background(function, *arguments):
    def until_closed():
        with contextlib.suppress(OSError):
            function(*arguments)

    threading.Thread(target=until_closed, daemon=True).start()
