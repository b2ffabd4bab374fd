"""Types the blocks of the pages docs/*/kubernetes.md, and compares the output with the page."""

import re
from enum import Enum
from functools import partial

from cluster import Cluster
from machine import ROOT
from wait import until

DOCS = ROOT / "docs"
BLOCK = re.compile(r"^```(\w*) ?(\S*)\n(.*?)^```", re.MULTILINE | re.DOTALL)


class Section(Enum):
    """Every section that has blocks, as the directory of its page and its heading."""

    INSTALL = ("apps", "Install the Helm chart")
    CONNECT = ("apps", "Connect from your laptop")
    MOUNT = ("apps", "Mount a secret in a pod")
    RESTART = ("apps", "Restart pods after a rotation")
    STAGING = ("apps", "Staging and production")
    PIPELINE = ("apps", "Run Keyhole in a pipeline's Job")
    OTHER_CHART = ("apps", "Use another project's chart")
    NIGHTLY_BACKUPS = ("operate", "Nightly backups")
    FETCH_BACKUP = ("operate", "Fetch and test a backup")
    MANUAL_BACKUP = ("operate", "Back up manually")
    LOST_QUORUM = ("operate", "Recover a lost quorum")
    RESTORE = ("operate", "Restore from a backup")
    VAULT = ("operate", "Sync from Vault")
    UNINSTALL = ("operate", "Uninstall")


typed_sections: set[Section] = set()


def read_blocks() -> dict[tuple[str, str], list[tuple[str, str, str]]]:
    """The language, file name and text of each block, by the value of its `Section`."""
    sections = {}
    for page in DOCS.rglob("kubernetes.md"):
        for text in page.read_text().split("\n## "):
            key = (str(page.parent.relative_to(DOCS)), text.partition("\n")[0])
            blocks = BLOCK.findall(text)
            assert text.count("```") == 2 * len(blocks), f"{key} has an indented or malformed block"
            for language, file, block in blocks:
                assert file or (language == "console" and block.startswith("$ ")), f"nobody types this block: {block}"
            if blocks:
                assert key not in sections, f"duplicate heading: {key}"
                sections[key] = blocks
    return sections


def type_sections(cluster: Cluster, *sections: Section) -> None:
    blocks = read_blocks()
    for section in sections:
        for _, file, block in blocks[section.value]:
            if file:
                (cluster.home / file).write_text(block)
            else:
                type_commands(cluster, block)
        typed_sections.add(section)


def type_commands(cluster: Cluster, block: str) -> None:
    for step in f"\n{block}".split("\n$ ")[1:]:
        command, _, expected = step.partition("\n")
        # A person looks at a log later than this test does.
        seconds = 60 if command.startswith("kubectl logs") else 0
        until(command, partial(says, cluster, command, expected.strip()), seconds)


def says(cluster: Cluster, command: str, expected: str) -> bool:
    output = cluster.run(command)
    pattern = ".*".join(map(re.escape, expected.split("...")))
    assert re.fullmatch(pattern, output, re.DOTALL), f"the page says {expected!r}, and the command {output!r}"
    assert output.count("keyhole: warning") == expected.count("keyhole: warning"), f"the page hides one: {output!r}"
    return True


def check_all_listed() -> None:
    """Needs no cluster, so a partial run also notices a block in a new section."""
    found, listed = set(read_blocks()), {section.value for section in Section}
    assert found <= listed, f"nobody types the blocks in {found - listed}"
    assert listed <= found, f"the pages have no blocks in {listed - found}"


def check_all_typed() -> None:
    """Holds only after all scenes have run."""
    untyped = set(Section) - typed_sections
    assert not untyped, f"no scene types {untyped}"
