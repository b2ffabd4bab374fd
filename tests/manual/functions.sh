# Runs before each command of the manual and of its scenes.
set -o pipefail
export HOME=/home/reader TZ=UTC LC_ALL=C.UTF-8
cd
if [ -e /tmp/typed ]; then exec </tmp/typed; rm /tmp/typed; fi

eventually() { until eval "$*" >/dev/null 2>&1; do sleep 0.2; done; }
secret() { for name; do printf 'correct horse' | keyhole secret create $name - || return; done; }
keys_are() { eventually "keyhole cluster status -f '{{.KeyEpoch}} {{.CANumber}}' | grep -x '$1 $2'"; }
has_read() { eventually "keyhole secret status $1 -f service=$2 --format '{{.LastRead}}' | grep 'version $3'"; }
certificate() { # certificate FILE NAME
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 3650 -subj /CN=$2 -keyout $1.key -out $1.crt
}
# Starts a server as its package would have done at the installation.
start_server() { systemctl enable --now -q "$@"; }
# Starts Docker, with Debian's busybox in place of the image of that name.
engine() {
    start_server containerd docker.socket docker
    mkdir -p image/bin && cp /bin/busybox image/bin/ls && tar -C image -cf image.tar .
    docker import image.tar busybox
}
