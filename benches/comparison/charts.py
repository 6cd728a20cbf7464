"""Results as an SVG chart: a grid of panels, each with one bar per system and a scale of its own."""

from html import escape

from .results import RATES, is_ours, number

COLUMNS = 3
PANEL_WIDTH = 300
CHARACTER_WIDTH = 6
NUMBER_WIDTH = 70
LINE_HEIGHT = 18
MARGIN = 16
BLUE = "#0969da"
ORANGE = "#d4600a"
GRAY = "#9aa4af"


def chart(panels):
    """Each panel is a tuple of results, row and unit."""
    shapes = []
    y = MARGIN
    for first in range(0, len(panels), COLUMNS):
        line = panels[first : first + COLUMNS]
        for column, arguments in enumerate(line):
            shapes += panel(MARGIN + column * PANEL_WIDTH, y, *arguments)
        y += (3 + max(len(results.medians(row, unit)) for results, row, unit in line)) * LINE_HEIGHT
    shapes.append(text(MARGIN, y, "Our bar is orange where a peer is better. Each panel has its own scale.", 'fill="#59636e"'))
    width = COLUMNS * PANEL_WIDTH + MARGIN
    height = y + LINE_HEIGHT + MARGIN
    size = f'width="{width}" height="{height}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="0 0 {width} {height}" font-family="Helvetica, Arial, sans-serif" font-size="12">'
    return "\n".join([head, f'<rect {size} fill="white"/>', *shapes, "</svg>\n"])


def panel(x, y, results, row, unit):
    yield text(x, y, row, 'font-weight="bold"')
    yield text(x, y + LINE_HEIGHT - 2, f"{unit} ({'more' if unit in RATES else 'less'} is better)", 'fill="#59636e"')
    medians = results.medians(row, unit)
    name_width = CHARACTER_WIDTH * (max(map(len, medians)) + 2)
    bar_width = PANEL_WIDTH - name_width - NUMBER_WIDTH
    for line, (system, value) in enumerate(medians.items(), 2):
        top = y + line * LINE_HEIGHT
        length = max(1, round(bar_width * value / max(medians.values())))
        our_color = ORANGE if results.loses(row, unit, system) else BLUE
        yield text(x, top, system)
        yield f'<rect x="{x + name_width}" y="{top + 1}" width="{length}" height="13" fill="{our_color if is_ours(system) else GRAY}"/>'
        yield text(x + name_width + length + 4, top, number(value))


def text(x, top, content, style='fill="#1f2328"'):
    return f'<text x="{x}" y="{top + 12}" {style}>{escape(content)}</text>'
