"""A progress bar on standard error. Without a terminal, each step is a line."""

import shutil
import sys
import threading
import time

WIDTH = 24
CLEAR_LINE = "\r\x1b[K" if sys.stderr.isatty() else ""


class Progress:
    """The bar advances with the time, up to the expected end of the current step."""

    def __init__(self, expected_seconds):
        self.total = expected_seconds
        self.done = self.step_seconds = 0
        self.start = self.step_start = time.monotonic()
        self.label = ""
        self.stopped = threading.Event()

    def __enter__(self):
        if sys.stderr.isatty():
            threading.Thread(target=self.redraw, daemon=True).start()
        return self

    def __exit__(self, *_):
        self.stopped.set()
        sys.stderr.write(CLEAR_LINE)

    def begin(self, label, expected_seconds):
        self.done += self.step_seconds
        self.step_seconds = expected_seconds
        self.step_start = time.monotonic()
        self.label = label
        if not sys.stderr.isatty():
            print(self.line(), file=sys.stderr)

    def print(self, text):
        sys.stderr.write(CLEAR_LINE)
        print(text, flush=True)

    def redraw(self):
        while not self.stopped.wait(0.5):
            sys.stderr.write(CLEAR_LINE + self.line()[: shutil.get_terminal_size().columns - 1])

    def line(self):
        fraction = (self.done + min(time.monotonic() - self.step_start, self.step_seconds)) / self.total
        minutes, seconds = divmod(int(time.monotonic() - self.start), 60)
        return f"[{'=' * round(fraction * WIDTH):{WIDTH}}] {fraction:4.0%} {minutes}:{seconds:02} {self.label}"
