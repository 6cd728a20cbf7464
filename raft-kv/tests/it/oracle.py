"""Evaluates Python literals. Reads a JSON list of requests, and prints one JSON response per line.

["eval", text]           -> {"Ok": shown} or {"Err": type name}
["equal", left, right]   -> {"Ok": left == right} or {"Err": type name}

A value is shown as its repr. The elements of sets are sorted by their reprs, because CPython's order depends on
its hash tables.
"""

import ast
import json
import sys
import warnings

warnings.simplefilter("ignore")


def has_set(value):
    if isinstance(value, set):
        return True
    if isinstance(value, dict):
        return any(map(has_set, value.values()))
    return isinstance(value, (tuple, list)) and any(map(has_set, value))


def show(value):
    if not has_set(value):
        return repr(value)
    if isinstance(value, set):
        return "{" + ", ".join(sorted(map(repr, value))) + "}" if value else "set()"
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key!r}: {show(item)}" for key, item in value.items()) + "}"
    inside = ", ".join(map(show, value))
    if isinstance(value, list):
        return f"[{inside}]"
    return f"({inside},)" if len(value) == 1 else f"({inside})"


for kind, *texts in json.load(sys.stdin):
    try:
        values = [ast.literal_eval(text) for text in texts]
        answer = {"Ok": show(values[0]) if kind == "eval" else values[0] == values[1]}
    except Exception as error:
        answer = {"Err": type(error).__name__}
    print(json.dumps(answer), flush=False)
