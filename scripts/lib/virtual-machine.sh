# shellcheck shell=bash
# What the tests in virtual machines share. They emulate the processor, so they need no /dev/kvm.

# Checks this machine, and installs qemu and mmdebstrap if they are missing. The caller defines `fail`.
prepare_host() {
    [ "$(id -u)" = 0 ] || fail "run as root: Debian's packages are installed and unpacked"
    [ "$(uname -m)" = x86_64 ] || fail "this needs a machine of type x86_64, and this one is $(uname -m)"
    local packages=()
    command -v qemu-system-x86_64 >/dev/null || packages+=(qemu-system-x86)
    command -v mmdebstrap >/dev/null || packages+=(mmdebstrap)
    if [ ${#packages[@]} -gt 0 ]; then
        apt-get update -qq
        DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${packages[@]}" >/dev/null
    fi
}

# Boots a machine without a network, and shows its console until it is off. Succeeds if it has printed "end: passed".
#   boot LOG KERNEL INITRD KERNEL_OPTIONS [OPTION OF QEMU…]
boot() {
    # The tests have their own limits. This one ends a machine whose kernel hangs.
    timeout 1h qemu-system-x86_64 -accel tcg -m 2048 -nodefaults -display none -serial stdio -no-reboot \
        -kernel "$2" -initrd "$3" -append "console=ttyS0 quiet panic=-1 $4" "${@:5}" </dev/null |
        stdbuf -oL tr -d '\r' | tee "$1" && grep -qx 'end: passed' "$1"
}
