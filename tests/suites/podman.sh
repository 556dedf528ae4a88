#!/bin/bash
# What podman's API tests call to prepare their cases: docker, with podman's own options left out.
while [[ $1 == --* ]]; do
    case $1 in --root | --runroot) shift 2 ;; *) shift ;; esac
done
[[ $1 == container && $2 == rm ]] && shift
words=()
for word; do
    case $word in
    --replace) ;;
    '["true"]') words+=(true) ;;
    *) words+=("$word") ;;
    esac
done
case "${words[*]}" in
"system service"*) exec sleep infinity ;;
"rm -a"* | "rm --all"* | "rm -fa"*) docker ps -aq | xargs -r docker rm -f ;;
# Images are loaded once for all of them.
"rmi -a"*) ;;
"pull "*)
    for image in "${words[@]:1}"; do
        [[ $image == -* ]] || docker image inspect "$image" >/dev/null 2>&1 || docker pull "$image" || exit
    done ;;
# podman takes the containers on it along.
"network rm -f "*) docker ps -aqf network="${words[3]}" | xargs -r docker rm -f; docker network rm "${words[3]}" ;;
"container exists "*) docker container inspect "${words[2]}" >/dev/null ;;
# Only podman has these.
"pod "* | "manifest "* | "generate "* | "init "* | "untag "* | "system connection "*) ;;
*) exec docker "${words[@]}" ;;
esac
