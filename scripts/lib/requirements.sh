# shellcheck shell=bash
# What scripts check before a long build. Source it in the root directory of the clone.
. scripts/lib/privileges.sh

fail() { echo "${0##*/}: $*" >&2; exit 1; }

check_toolchain() {
    local needed found advice directory target=${CARGO_TARGET_DIR:-target}
    needed=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
    advice="install Rust $needed or newer from https://rustup.rs, as the user who owns this clone"
    found=$(as_builder rustc --version 2>/dev/null | cut -d ' ' -f 2) || fail "there is no Rust compiler; $advice"
    printf '%s\n' "$needed" "$found" | sort --version-sort --check=quiet || fail "Rust $found is too old; $advice"
    command -v cc >/dev/null || fail "there is no C compiler; on Debian: apt install gcc libc6-dev"
    # The compiler repeats the bare name of a file that it does not find.
    [ "$(cc -print-file-name=libc.a)" != libc.a ] ||
        fail "the static C library is missing; install libc6-dev (Debian) or glibc-static (Fedora)"
    for directory in "$target" "$target/debug"; do
        [ ! -e "$directory" ] || as_builder test -w "$directory" ||
            fail "$directory belongs to another user; run: sudo chown -R $(as_builder id -un) $target"
    done
}

# Reports all reasons why a node cannot run here, so that nobody waits for a build in vain. Needs no root.
check_machine() {
    local problems=() capabilities cgroup_options uid_count
    [ "$(uname -s)" = Linux ] || fail "Keyhole runs only on Linux; use a virtual machine"
    printf '%s\n' 5.10 "$(uname -r)" | sort --version-sort --check=quiet ||
        problems+=("Linux $(uname -r) is too old; boot 5.10 or newer")
    if [ ! -c /dev/fuse ]; then
        problems+=("/dev/fuse is missing; run 'modprobe fuse' on the host")
    elif [ $EUID = 0 ] && ! true 2>/dev/null </dev/fuse; then
        problems+=("root cannot open /dev/fuse; run 'modprobe fuse' on the host")
    fi
    cgroup_options=$(awk '$3 == "cgroup2" { print $4; exit }' /proc/self/mounts)
    case $cgroup_options in
        '') problems+=("cgroup v2 is not mounted; boot the host with systemd.unified_cgroup_hierarchy=1") ;;
        ro*) problems+=("the cgroups are mounted read-only; mount them read-write") ;;
    esac
    # The bounding set limits what sudo can grant. The bit numbers are those of linux/capability.h.
    capabilities=0x$(awk '$1 == "CapBnd:" { print $2 }' /proc/self/status)
    ((capabilities >> 2 & 1)) || problems+=("root does not have CAP_DAC_READ_SEARCH")
    if ! ((capabilities >> 21 & 1)); then
        problems+=("root does not have CAP_SYS_ADMIN")
    elif [ $EUID = 0 ] && ! unshare --mount true 2>/dev/null; then
        problems+=("root may not mount filesystems; check AppArmor and seccomp")
    fi
    if [ -e /proc/self/uid_map ] && read -r _ _ uid_count </proc/self/uid_map && [ "$uid_count" != 4294967295 ]; then
        problems+=("this is a user namespace, as in a rootless or unprivileged container")
    fi
    [ ${#problems[@]} = 0 ] || fail "Keyhole cannot run here:$(printf '\n  - %s' "${problems[@]}")
If this is a container, start it as root with 'docker run --privileged' or 'podman run --privileged'."
    [ $EUID = 0 ] || command -v sudo >/dev/null ||
        fail "mounts and cgroups need root, and sudo is not installed; run: su -c scripts/${0##*/}"
}
