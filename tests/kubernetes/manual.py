"""Types the blocks of docs/KUBERNETES.md, and compares the output with the page."""

import re
from functools import partial

from cluster import ROOT, Cluster, until

PAGE = (ROOT / "docs/KUBERNETES.md").read_text()
BLOCK = re.compile(r"^```(\w+) ?(\S*)\n(.*?)^```", re.MULTILINE | re.DOTALL)


def type_sections(cluster: Cluster, first: str, end: str | None, skip: str | None = None) -> None:
    """Types from the heading `first` up to the heading `end`, except commands that begin with `skip`."""
    text = PAGE[PAGE.index(f"\n## {first}\n") : PAGE.index(f"\n## {end}\n") if end else None]
    for language, file, block in BLOCK.findall(text):
        if file:
            (cluster.home / file).write_text(block)
            continue
        assert language == "console", f"nobody types this block: {block}"
        for step in f"\n{block}".split("\n$ ")[1:]:
            command, _, expected = step.partition("\n")
            if skip and command.startswith(skip):
                continue
            # A person looks at a log later than this test does.
            seconds = 60 if command.startswith("kubectl logs") else 0
            until(command, partial(says, cluster, command, expected.strip()), seconds)


def says(cluster: Cluster, command: str, expected: str) -> bool:
    output = cluster.run(command)
    pattern = ".*".join(map(re.escape, expected.split("...")))
    assert re.fullmatch(pattern, output, re.DOTALL), f"the page says {expected!r}, and the command {output!r}"
    return True


def check_summary() -> None:
    """The lines at the top are not typed, so each has to come again."""
    top, rest = PAGE.split("\n## ", 1)
    for _, _, block in BLOCK.findall(top):
        for line in block.splitlines():
            assert f"{line}\n" in rest, f"nobody types this line: {line}"
