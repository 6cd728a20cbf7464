"""Results as Markdown tables."""

from .results import is_ours, number, ratio


def of_peers(results):
    """One column per unit and system. Our figure is bold if it is worse than a peer's."""
    columns = list(dict.fromkeys((unit, system) for row, unit in results.cells() for system in results.rows[row][unit]))
    _, first_system = columns[0]
    has_peers = any(system != "ours" for _, system in columns)

    def heading(unit, system):
        if system != first_system:
            return system
        return f"{unit}: {system}" if has_peers else unit

    def cell(row, unit, system):
        value = results.medians(row, unit).get(system)
        if value is None:
            return ""
        is_bold = is_ours(system) and results.loses(row, unit, system)
        return f"**{number(value)}**" if is_bold else number(value)

    lines = [[row, *(cell(row, *column) for column in columns)] for row in results.rows]
    return markdown(["", *(heading(*column) for column in columns)], lines)


def of_builds(results):
    """One line per row and unit, with the median and the range of each build."""
    builds = dict.fromkeys(build for row, unit in results.cells() for build in results.rows[row][unit])
    lines = []
    for row, unit in results.cells():
        medians, runs = results.medians(row, unit), results.rows[row][unit]
        cells = [number(medians[build]) + spread(runs[build]) if build in runs else "" for build in builds]
        first, *others = medians.values()
        lines.append([row, unit, *cells, ", ".join(f"{ratio(other, first):.2f}" for other in others)])
    return markdown(["", "unit", *builds, "relative to the first"], lines)


def spread(values):
    return f" ({number(min(values))} to {number(max(values))})" if len(values) > 1 else ""


def markdown(headings, lines):
    first, *others = (f"| {' | '.join(cells)} |" for cells in [headings, *lines])
    return "\n".join([first, "|---" * len(headings) + "|", *others])
