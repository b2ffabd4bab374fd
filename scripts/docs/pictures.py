#!/usr/bin/env python3
"""Draws docs/pictures/NAME.svg from NAME.txt.

    pictures.py                    draws all pictures
    pictures.py --check            exits with 1 if one is out of date
    pictures.py --record KEYHOLE   records rotation.txt with this program first (as root)

Each line of a text is one shape. Coordinates are pixels, and `|` begins a new line of text:

    size WIDTH HEIGHT
    box X Y WIDTH HEIGHT COLOUR title | code | code
    text X Y centred | words
    arrow X Y X Y, or line X Y X Y
    at SECONDS X Y a line of a terminal, which appears at this time
"""
import html
import pathlib
import subprocess
import sys
import threading
import time

FOLDER = pathlib.Path(__file__).resolve().parents[2] / "docs" / "pictures"
LOOP_SECONDS = 20
# Each picture has its own background, because a page's colours need not be those of the system.
# The colours are plain rules, because librsvg knows no CSS variables and would draw everything black.
STYLE = """
.paper { fill: #fff } text { fill: #1f2328 }
.grey { fill: #f3f5f7 } .blue { fill: #dcecff } .green { fill: #d9f5e0 } .amber { fill: #fff0c2 }
@media (prefers-color-scheme: dark) {
  .paper { fill: #0d1117 } text { fill: #e6edf3 }
  .grey { fill: #1c222b } .blue { fill: #14304f } .green { fill: #143822 } .amber { fill: #45360f }
}
text { font: 14px system-ui, sans-serif; text-anchor: middle }
.title { font-weight: 600 }
.code, .typed { font: 13px ui-monospace, "DejaVu Sans Mono", monospace; white-space: pre }
.typed { text-anchor: start }
.edge { stroke: #768390; stroke-width: 1.5 }
.tip { fill: #768390 }
@media (prefers-reduced-motion) { .typed { animation: none !important } }
"""
ARROW = ('<marker id="tip" viewBox="0 0 8 8" refX="8" refY="4" markerWidth="6" markerHeight="6" orient="auto">'
         '<path d="M0 0L8 4L0 8z" class="tip"/></marker>')


def lines(x: float, y: float, words: str, first: str = "", others: str = "") -> str:
    return "".join(f'<text x="{x:g}" y="{y + 20 * n:g}" class="{others if n else first}">{html.escape(line.strip())}</text>'
                   for n, line in enumerate(words.split("|")))


def shape(kind: str, rest: str) -> str:
    if kind == "size":
        width, height = rest.split()
        return (f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}">'
                f'<style>{STYLE}</style>{ARROW}<rect width="100%" height="100%" rx="8" class="paper"/>')
    if kind == "box":
        x, y, width, height, colour, words = rest.split(maxsplit=5)
        return (f'<rect x="{x}" y="{y}" width="{width}" height="{height}" rx="6" class="edge {colour}"/>'
                + lines(int(x) + int(width) / 2, int(y) + 23, words, "title", "code"))
    if kind == "text":
        x, y, words = rest.split(maxsplit=2)
        return lines(int(x), int(y), words)
    if kind in ("arrow", "line"):
        look = 'marker-end="url(#tip)"' if kind == "arrow" else 'stroke-dasharray="4"'
        return f'<path d="M{rest}" class="edge" {look}/>'
    if kind == "at":
        seconds, x, y, words = rest.split(maxsplit=3)
        name, percent = f"at{x}-{y}", 100 * float(seconds) / LOOP_SECONDS
        return (f'<style>@keyframes {name} {{ 0% {{ opacity: 0 }} {percent:.1f}% {{ opacity: 1 }} }}</style>'
                f'<text x="{x}" y="{y}" class="typed" xml:space="preserve" style="animation: {name} {LOOP_SECONDS}s step-end infinite">'
                f'{html.escape(words)}</text>')
    sys.exit(f"pictures: there is no shape '{kind}'")


def record() -> None:
    """Runs as the task of `keyhole dev`, and prints the text of the picture."""
    print("size 860 270\nbox 10 10 570 250 grey operator\nbox 590 10 260 250 grey an application, never restarted")
    start, rows = time.monotonic(), {24: 40, 604: 40}

    def show(x: int, line: str) -> None:
        rows[x] += 21
        sys.stdout.write(f"at {time.monotonic() - start:.1f} {x} {rows[x]} {line}\n")

    def run(x: int, command: str) -> None:
        script = f'keyhole() {{ "$0" "$@"; }}; {command}'
        with subprocess.Popen(["sh", "-c", script, sys.argv[2]], stdout=subprocess.PIPE, text=True) as shell:
            for line in shell.stdout or []:
                show(x, line.rstrip())

    reads = 'for n in $(seq 9); do echo "read $n: $(cat $KEYHOLE_SECRETS/db_password)"; sleep 1.8; done'
    reader = threading.Thread(target=run, args=(604, reads))
    reader.start()
    for command in ["printf 'battery staple' | keyhole secret rotate db_password -",
                    "keyhole secret rollback db_password",
                    "keyhole secret history db_password"]:
        time.sleep(3.7)
        show(24, f"# {command}")
        time.sleep(1)
        run(24, command)
    reader.join()


def main() -> None:
    if sys.argv[1:2] == ["--as-task"]:
        return record()
    if sys.argv[1:2] == ["--record"]:
        keyhole = sys.argv[2]
        command = [keyhole, "dev", "--secret", "db_password=-", "--", sys.executable, __file__, "--as-task", keyhole]
        (FOLDER / "rotation.txt").write_bytes(subprocess.check_output(command, input=b"correct horse"))
    for text in sorted(FOLDER.glob("*.txt")):
        shapes = [shape(*line.split(maxsplit=1)) for line in text.read_text("utf-8").splitlines() if line]
        drawn, picture = "\n".join(shapes) + "\n</svg>\n", text.with_suffix(".svg")
        if "--check" not in sys.argv:
            picture.write_text(drawn, "utf-8")
        elif picture.read_text("utf-8") != drawn:
            sys.exit(f"pictures: {picture.name} is out of date; run scripts/docs/pictures.py")


main()
