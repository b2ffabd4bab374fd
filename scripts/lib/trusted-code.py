#!/usr/bin/env python3
"""Checks what docs/spec/trusted-code.md tells a reviewer. Exits 1 and lists every violation.

The compiler keeps the keys private to manager/src/seal. This script covers the ways around that: a cipher of one's own,
a new export of that module, and a new library in the node.
"""
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

PAGE = Path("docs/spec/trusted-code.md")
NODE_LIBRARIES = Path("node-fs/dependencies.txt")
BOUNDARY = Path("manager/src/seal")
# These encrypt the database's frames, in which each value is still sealed.
STORE_CIPHERS = {Path("manager/store/src", name) for name in ("generation_key.rs", "keys.rs", "legacy/cipher.rs")}
DECRYPTION = re.compile(
    r"\b(ReceiverKeyPair|StreamOpener|Cipher|hkdf|hpke|aes_gcm|keyhole_seal|aead|agreement)\b|\bage(_core)?::|\bseal::\*"
    r"|\bKeyPurpose::Keyring\b"
)
# The database returns a manager's own key to whoever knows this name.
MEMBER_KEY = "member hpke key"
# What the boundary may hand out in the clear. None of it is a secret's value, or a key that opens one.
CLEAR_RESULTS = {"unlock_key", "open_unlock_key", "open_ca_key", "public"}
CLEAR_BYTES = re.compile(r"\b(SecretBytes|Key32|ReceiverKeyPair|ParsedTemplate|u8)\b")
EXPORTED_FUNCTION = re.compile(r"\bpub(?:\((?!super\))[^)]*\))? (?:const |async )*fn (\w+)([^{]*)\{")
EXPORTED_FIELD = re.compile(r"\bpub(?:\((?!super\))[^)]*\))? (?:\w+: )?[\w<]*(SecretBytes|Key32|ReceiverKeyPair)\b")
CONVERSION = re.compile(r"\bimpl\b[^{]*\b(Deref|AsRef|Borrow|From<Opaque|Into<|Display for Opaque|Debug for Opaque)")


def output(*command: str) -> list[str]:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.splitlines()


def product_files() -> dict[Path, str]:
    """Each Rust file that is part of a program, without its unit tests."""
    paths = map(Path, output("git", "ls-files", "--cached", "--others", "--exclude-standard", "*.rs"))
    test = re.compile(r"(^|/)(tests|fuzz|testing|fixture|\w+_test)(/|\.rs$)")
    return {
        path: path.read_text().split("#[cfg(test)]\nmod tests {")[0]
        for path in paths
        if path.exists() and not test.search(str(path))
    }


def is_within(path: Path, module: Path) -> bool:
    """Whether the file is this one, or a part of this module or directory."""
    return path in (module, module.with_suffix(".rs")) or path.is_relative_to(module)


def result_type(signature: str) -> str:
    """The type after the arrow that follows the parameters."""
    while (shorter := re.sub(r"\([^()]*\)(?=[^{]*->)", "", signature)) != signature:
        signature = shorter
    return signature.rpartition("->")[2] if "->" in signature else ""


def boundary_violations(code: dict[Path, str]) -> Iterator[str]:
    for path, text in code.items():
        if is_within(path, BOUNDARY):
            for name, signature in EXPORTED_FUNCTION.findall(text):
                # HPKE's encapsulated key is public.
                result = result_type(signature).replace("(Self, Vec<u8>)", "")
                if CLEAR_BYTES.search(result) and name not in CLEAR_RESULTS:
                    yield f"{path}: {name} hands out bytes in the clear; offer an operation on OpaqueValue instead"
            for pattern in (EXPORTED_FIELD, CONVERSION):
                if found := pattern.search(text):
                    yield f"{path}: '{found[0]}' could expose a value or a key outside {BOUNDARY}"
        elif path.is_relative_to("manager") and path not in STORE_CIPHERS and (found := DECRYPTION.search(text)):
            yield f"{path}: only {BOUNDARY} may decrypt, but this file uses {found[0]}"


def member_key_violations(files: dict[Path, str]) -> Iterator[str]:
    for path, text in files.items():
        if MEMBER_KEY in text and not is_within(path, BOUNDARY):
            yield f"{path}: only {BOUNDARY} may read the key that opens the value keys"


def library_violations() -> Iterator[str]:
    tree = output(
        "cargo", "tree", "--locked", "--quiet", "--package=keyhole-node-fs", "--edges=normal,build", "--prefix=none",
        "--target=x86_64-unknown-linux-gnu",
    )
    used = {line.split()[0] for line in tree if not line.startswith("keyhole-")}
    listed = {line for line in NODE_LIBRARIES.read_text().splitlines() if not line.startswith("#")}
    for name in sorted(used - listed):
        yield f"the node would run {name} as root; review it, and add it to {NODE_LIBRARIES}"
    for name in sorted(listed - used):
        yield f"the node no longer uses {name}; remove it from {NODE_LIBRARIES}"


def page_violations(files: dict[Path, str], code: dict[Path, str]) -> Iterator[str]:
    listed = []
    for names, stated in re.findall(r"^\| (`[^|]+`) \| ([\d,]+) \|", PAGE.read_text(), re.MULTILINE):
        modules = [Path(name) for name in re.findall(r"`([^`]+)`", names)]
        listed += modules
        sizes = [sum(text.count("\n") for path, text in files.items() if is_within(path, module)) for module in modules]
        if 0 in sizes:
            yield f"{PAGE}: one of {names} does not exist"
        elif abs(sum(sizes) - int(stated.replace(",", ""))) > max(20, sum(sizes) / 10):
            yield f"{PAGE}: {names} has {round(sum(sizes), -1):,} lines"
    for path, text in code.items():
        is_unsafe = re.search(r"\bunsafe (\{|fn|impl|extern)", text)
        decrypts = re.search(r"\b(StreamOpener|Cipher|open_one)\b", text)
        if (is_unsafe or decrypts or is_within(path, BOUNDARY)) and not any(is_within(path, module) for module in listed):
            yield f"{PAGE} has to list {path}, which can decrypt or is unsafe"


def main() -> int:
    files = product_files()
    code = {path: re.sub(r'"(?:[^"\\\n]|\\.)*"|//.*', "", text) for path, text in files.items()}
    violations = [*boundary_violations(code), *member_key_violations(files), *library_violations()]
    violations += page_violations(files, code)
    for violation in violations:
        print(f"trusted code: {violation}", file=sys.stderr)
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
