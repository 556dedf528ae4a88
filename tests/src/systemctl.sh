#!/bin/bash
# Stands in for systemd on a test machine: runs the ExecStart of each unit, and restarts it when it ends.
unset FAKETIME_SHARED
start() {
    [ ! -e "/run/$1.group" ] || return 0
    setsid bash -c 'while :; do $1 & echo $! > "/run/$2.pid"; wait; sleep 2; done' - \
        "$(sed -n 's/^ExecStart=//p' "/etc/systemd/system/$1")" "$1" < /dev/null >> "$LOGS/$HOSTNAME-$1" 2>&1 &
    echo $! > "/run/$1.group"
}
stop() {
    [ -e "/run/$1.group" ] || return 0
    kill -- "-$(cat "/run/$1.group")"
    tail --pid "$(cat "/run/$1.pid")" -s 0.1 -f /dev/null
    rm "/run/$1.group"
}
[ "$1" != is-system-running ] || echo running
for unit in "${@:2}"; do
    case $1:$unit in
    enable:*.service) start "$unit" ;;
    stop:*.service) stop "$unit" ;;
    restart:*.service) stop "$unit" && start "$unit" ;;
    kill:*.service) kill -9 "$(cat "/run/$unit.pid")" ;;
    esac
done
