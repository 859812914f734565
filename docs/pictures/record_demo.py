#!/usr/bin/env python3
"""Draws the demo as an animated picture: scripts/demo | docs/pictures/record_demo.py > docs/pictures/demo.svg

Shows its input from the first step or prompt on, at the same pace but for long pauses. Needs python3 alone.
"""

import html
import re
import sys
import time

STEP = r" ?\d+\. "
PROMPT = r"( +n\d)?\$ "
COLUMNS, ROWS = 112, 24
LINE, LETTER = 17, 7.85  # height and width in pixels
PAUSE_MAX, END = 1.6, 6  # seconds
STYLE = """text{font:13px ui-monospace,SFMono-Regular,Menlo,Consolas,monospace;fill:#d6e0e5;white-space:pre}
.h{fill:#fff;font-weight:bold}.p{fill:#4ccf9c}.b{fill:#ff8a80}"""


def css_class(line: str) -> str:
    """Returns the class of a line: a headline, a command, or bad news."""
    for name, pattern in (("h", STEP), ("p", PROMPT), ("b", r".*( Down |Error: )")):
        if re.match(pattern, line):
            return f' class="{name}"'
    return ""


shown, moments, now, last, is_wanted = [], [], 0.0, time.monotonic(), False
for line in sys.stdin:
    line = line.rstrip()
    print(line, file=sys.stderr)
    passed, last = time.monotonic() - last, time.monotonic()
    is_wanted = is_wanted or bool(re.match(STEP, line) or line.startswith("$ "))
    if not is_wanted:
        continue
    now += min(passed, PAUSE_MAX) + (0.8 if css_class(line) == ' class="h"' else 0.05)
    shown.append(line[:COLUMNS])
    moments.append(now)

total = now + END
width, height = round(COLUMNS * LETTER + 24), ROWS * LINE + 24
# Lines below the frame are not seen, so it is enough to move all of them up, one after the other.
frames = (
    f"{100 * at / total:.2f}%{{transform:translateY({-max(0, count - ROWS) * LINE}px)}}"
    for count, at in enumerate(moments, 1)
)
covers = (
    f"{100 * at / total:.2f}%{{transform:translateY({min(count, ROWS) * LINE}px)}}"
    for count, at in enumerate(moments, 1)
)
print(f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}">')
print(
    f"<style>{STYLE}\n.l{{animation:l {total:.1f}s step-end infinite}}.c{{animation:c {total:.1f}s step-end infinite}}"
)
print(
    f"@keyframes l{{0%{{transform:none}}{''.join(frames)}}}\n@keyframes c{{0%{{transform:none}}{''.join(covers)}}}</style>"
)
print(f'<clipPath id="f"><rect y="12" width="{width}" height="{height - 20}"/></clipPath>')
print(f'<rect width="{width}" height="{height}" rx="8" fill="#11181d"/><g clip-path="url(#f)"><g class="l">')
for number, line in enumerate(shown, 1):
    print(f'<text x="12" y="{number * LINE + 8}"{css_class(line)}>{html.escape(line, quote=False)}</text>')
print(f'</g><rect class="c" y="12" width="{width}" height="{height}" fill="#11181d"/></g></svg>')
