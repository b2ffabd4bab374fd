#!/usr/bin/env python3
"""Proves the dependency rule of docs/ARCHITECTURE.md from `cargo metadata --no-deps` on standard input.

shell -> pure -> domain; never up, never sideways. Pure crates get no crate that does I/O, keeps time, makes randomness
or brings a runtime. Unsafe code is allowed only where it is named here. No module of the manager, the rollout, the node or
the CLI imports one of a higher layer, and siblings form no cycle. Exits 1 and lists every violation.
"""
import graphlib
import json
import pathlib
import re
import sys

P = "keyhole-"
# What each member may use of the workspace (development dependencies included).
ALLOWED = {
    "domain": set(),
    "secmem": set(),
    "launcher": set(),
    "proto": set(),
    "seal": {"domain", "secmem"},
    "wire": {"domain", "proto", "secmem", "seal"},
    "http": {"domain", "wire"},
    "state": {"domain"},
    "evidence": {"domain", "state"},
    "rollout": {"domain", "state", "evidence"},
    "audit": {"domain", "state", "evidence"},
    "view": {"domain"},
    "render": {"domain", "secmem"},
    "store": {"domain", "proto", "secmem", "state", "wire"},
    "manager": {"domain", "proto", "secmem", "state", "store", "evidence", "audit", "rollout", "render", "wire", "http",
                "memdisk"},
    "node-fs": {"domain", "proto", "secmem", "view", "wire"},
    "rotator": {"domain", "proto", "secmem", "wire", "http"},
    "terminal": {"domain", "proto", "secmem", "state", "wire"},
    "client": {"domain", "proto", "rotator", "secmem", "terminal", "wire"},
    "docker": {"client", "domain", "launcher", "proto", "render", "rotator", "secmem", "terminal", "wire"},
    "commands": {"client", "domain", "launcher", "proto", "rotator", "secmem", "state", "terminal", "wire", "http"},
    "cli": {"domain", "proto", "secmem", "wire", "manager", "node-fs", "rotator", "launcher", "terminal", "client",
            "commands", "docker"},
    "decoders": {"domain", "proto", "secmem", "wire", "state", "audit", "view", "manager", "node-fs", "rotator",
                 "launcher", "memdisk", "render", "terminal", "client", "commands", "docker", "http"},
    "sim": {"domain", "proto", "secmem", "wire", "state", "manager", "rotator", "memdisk"},
    "memdisk": {"store"},
    "tests": {"domain", "proto", "secmem", "wire", "state", "audit", "view", "manager", "node-fs", "rotator",
              "launcher"},
}
# What pure crates may use of the world, outside tests.
PURE = {
    "domain": {"humantime", "serde", "thiserror"},
    "state": {"humantime", "parking_lot", "thiserror"},
    "evidence": {"humantime"},
    "audit": {"humantime", "serde", "serde_json"},
    "rollout": {"humantime"},
    "view": {"serde", "sha2", "thiserror"},
}
# Members that may override the workspace's ban on unsafe code.
UNSAFE = {"secmem", "node-fs", "launcher", "sim", "tests"}
# The modules of a program by layer, the highest first.
LAYERS = {}
LAYERS["manager"] = [
    {"app"},
    {"api"},
    {"background"},
    {"rollouts", "values"},
    {"audit_query", "catch_up_batch", "level", "manager", "node_poller", "node_reports", "peer_reports", "rotators", "sessions"},
    {"ca"},
    {"seal"},
    {"authz"},
    {"raft", "audit"},
    {"key_file", "kubernetes", "labels", "oidc", "status", "clock", "unlock"},
]
LAYERS["node-fs"] = [
    {"worker", "config", "metrics"},
    {"tasks"},
    {"cluster"},
    {"evidence"},
    {"serve"},
    {"process"},
    {"memory"},
    {"kernel"},
]
LAYERS["rollout"] = [{"report"}, {"decisions"}, {"facts"}, {"observation", "status"}]
LAYERS["cli"] = [{"main", "testing"}, {"parse"}, {"commands"}, {"options"}]

# The modules of `keyhole docker`, the highest first.
DOCKER = """client proxy compose database run launcher services secrets templates retire reconcile machines spec session
stack_templates replay dry_run plan record layout engine http program foreground args"""
LAYERS["docker"] = [{module} for module in DOCKER.split()]


def imported(source: str) -> set[str]:
    """The modules that a file names by `crate::`, alone or in braces."""
    code = re.sub(r"//.*", "", source)
    modules = set(re.findall(r"\bcrate::(\w+)", code))
    for group in re.findall(r"\bcrate::\{(.*?)\};", code, re.DOTALL):
        while "{" in group:
            group = re.sub(r"\{[^{}]*\}", "", group)
        modules |= {item.strip().split("::")[0].split(" ")[0] for item in group.split(",")}
    return modules - {""}


def product_code(source: pathlib.Path) -> str:
    """A file without its comments and its unit tests, which may use any layer."""
    if source.stem in ("tests", "testing", "reference") or "tests" in source.parts[-2:]:
        return ""
    return re.sub(r"//.*", "", source.read_text().split("#[cfg(test)]\nmod tests {")[0])


def sibling_imports(source: pathlib.Path, root: pathlib.Path, path: str) -> set[str]:
    """The modules of the directory `root` that a file below it imports. `path` names `root` in Rust."""
    code = product_code(source)
    up = "super::" * len(source.relative_to(root).parts)
    code = re.sub(rf"(?<!:)\b{up}(?!super)", path, code)
    code = re.sub(r"\bcrate::\w*", "", code.replace(path, "\0")).replace("\0", "crate::")
    return imported(code)


def cycles(src: pathlib.Path, root: pathlib.Path) -> list[str]:
    """One import cycle between the modules of a directory, if there is any."""
    path = "::".join(["crate", *root.relative_to(src).parts, ""])
    uses: dict[str, set[str]] = {}
    for source in root.rglob("*.rs"):
        module = source.relative_to(root).parts[0].removesuffix(".rs")
        if module not in ("lib", "main", "mod"):
            uses.setdefault(module, set()).update(sibling_imports(source, root, path) - {module})
    try:
        graphlib.TopologicalSorter(uses).prepare()
    except graphlib.CycleError as error:
        return [f"{root}: these modules import each other in a cycle: {' <- '.join(error.args[1])}"]
    return []


def layer_violations(root: pathlib.Path, layers: list[set[str]], path: str = "crate::") -> list[str]:
    """Each import of a higher layer below `root`, and each module that has no layer. `path` names `root` in Rust."""
    layer = {module: number for number, modules in enumerate(layers) for module in modules}
    found = []
    for source in sorted(root.rglob("*.rs")):
        module = source.relative_to(root).parts[0].removesuffix(".rs")
        if module == "lib":
            continue
        if module not in layer:
            found.append(f"{source}: module {module} has no layer; give it one in scripts/lib/dependency-rule.py")
            continue
        for other in sorted(sibling_imports(source, root, path)):
            if other in layer and layer[other] < layer[module]:
                found.append(f"{source}: {module} must not import {other}, which is of a higher layer")
    return found


violations = []
members = json.load(sys.stdin)["packages"]
for member in members:
    name = member["name"].removeprefix(P)
    if name not in ALLOWED:
        violations.append(f"{member['name']}: not a member that the rule knows")
        continue
    for dependency in member["dependencies"]:
        other = dependency["name"]
        if other.startswith(P):
            if other.removeprefix(P) not in ALLOWED[name]:
                violations.append(f"{member['name']} must not depend on {other}")
        elif name in PURE and dependency["kind"] != "dev" and other not in PURE[name]:
            violations.append(f"{member['name']} is pure and must not depend on {other}")
    root = pathlib.Path(member["manifest_path"]).parent
    if name not in UNSAFE:
        lints = (root / "Cargo.toml").read_text()
        if "[lints]\nworkspace = true" not in lints:
            violations.append(f"{member['name']} must take its lints from the workspace (unsafe_code is forbidden there)")
    if name in LAYERS:
        violations += layer_violations(root / "src", LAYERS[name])
    if name == "node-fs":
        for source in (root / "src").rglob("*.rs"):
            if '"/proc' in product_code(source) and "kernel" not in source.relative_to(root).parts:
                violations.append(f"{source}: only kernel/ may read /proc; add a function to kernel/processes.rs")
    if name == "rollout":
        for source in (root / "src").rglob("*.rs"):
            code, stage = product_code(source), source.relative_to(root / "src").parts[0].removesuffix(".rs")
            if any(not (root / "src" / f"{module}.rs").exists() for module in imported(code)):
                violations.append(f"{source}: import from the module and not from the crate's root, which hides the stage")
            if stage == "decisions" and re.search(r"\b(observation|Poll|Platform|platform)\b", code):
                violations.append(f"{source}: a decision must not look at exits, receipts or platforms; add a fact")
    if name == "client":
        for source in (root / "src").rglob("*.rs"):
            if re.search(r"\bkeyhole_terminal::(console(?!::OutputFormat)|prompt|value)\b|\be?println!", product_code(source)):
                violations.append(f"{source}: the client must not print or ask; return what a command can show")
    for directory in sorted({source.parent for source in (root / "src").rglob("*.rs")}):
        violations += cycles(root / "src", directory)
    if name in PURE:
        for source in (root / "src").rglob("*.rs"):
            for number, line in enumerate(source.read_text().splitlines(), 1):
                for word in ("std::fs", "std::net", "Instant", "std::thread", "std::process", "std::env", "SystemTime"):
                    if word in line.split("//")[0]:
                        violations.append(f"{source.relative_to(root.parent)}:{number}: pure code must not use {word}")

missing = set(ALLOWED) - {member["name"].removeprefix(P) for member in members}
violations += [f"{P}{name}: missing from the workspace" for name in sorted(missing)]
for violation in violations:
    print(f"dependency rule: {violation}", file=sys.stderr)
sys.exit(1 if violations else 0)
