#!/bin/sh
# A server that reads its secret once, needs two seconds to start, and then serves the value on the port $1.
# Values that begin with "exit", "late" or "hang" are bad.
read -r value </run/secrets/pw
trap 'exit 0' TERM
case $value in
exit*) exit 3 ;;
hang*) sleep 9999 & wait ;;
esac
sleep 2
busybox mkdir -p "/tmp/www$1"
echo "$value" >"/tmp/www$1/index.html"
busybox httpd -f -p "$1" -h "/tmp/www$1" &
[ -z "${NOTIFY_SOCKET:-}" ] || systemd-notify --ready
case $value in
late*) sleep 1; exit 3 ;;
esac
wait
