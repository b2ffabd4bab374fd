# shellcheck shell=bash
# For scripts that build as a user and run the result as root. Source it in the root directory of the clone.
#
# Root builds as the owner of the clone, so that the owner's Rust is found and target/ stays writable for them. Root builds
# by itself only if the owner has no Rust, as with a clone that is mounted into a container, or with BUILD_USER=root.

# Runs a command as the user who builds.
as_builder() {
    if [ $EUID != 0 ] || [ "$BUILD_USER" = root ]; then
        PATH=$PATH:~/.cargo/bin "$@"
        return
    fi
    # A login shell finds the user's Rust. The profile may print something, and change the directory or the target.
    # shellcheck disable=SC2016
    as_user "$BUILD_USER" bash -lc 'cd "$1" && PATH=~/.cargo/bin:$PATH:$2 CARGO_TARGET_DIR=$3 exec "${@:4}" >&3 3>&-' \
        bash "$PWD" "$PATH" "${CARGO_TARGET_DIR:-target}" "$@" 3>&1 >/dev/null
}

as_user() { # user, command
    local gid home
    IFS=: read -r _ _ _ gid _ home _ < <(getent passwd "$1") || return
    HOME=$home USER=$1 LOGNAME=$1 setpriv --reuid "$1" --regid "$gid" --init-groups env -u TMPDIR "${@:2}"
}

# Replaces this script with a command that runs as root.
exec_as_root() { # what needs root, command
    [ $EUID != 0 ] || exec "${@:2}"
    echo "${0##*/}: using sudo to $1" >&2
    local variables
    variables=$(compgen -e | grep -E '^(PATH$|CARGO_|KEYHOLE_|NEXTEST_|RUST)' | paste -sd ,)
    exec sudo --preserve-env="$variables" env "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:$PATH" "${@:2}"
}

if [ $EUID = 0 ] && [ -z "${BUILD_USER:-}" ]; then
    BUILD_USER=$(stat -c %U .)
    as_builder rustc --version &>/dev/null </dev/null || BUILD_USER=root
    export BUILD_USER
fi
