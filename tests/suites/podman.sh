#!/bin/bash
# Stands in for `podman` in the setup of podman's API tests: runs docker without the podman-specific options.
while [[ $1 == --* ]]; do
    case $1 in --root | --runroot) shift 2 ;; *) shift ;; esac
done
[[ $1 == container && $2 == rm ]] && shift
args=()
for arg; do
    case $arg in
    --replace) ;;
    '["true"]') args+=(true) ;;
    *) args+=("$arg") ;;
    esac
done
case "${args[*]}" in
"system service"*) exec sleep infinity ;;
"rm -a"* | "rm --all"* | "rm -fa"*) docker ps -aq | xargs -r docker rm -f ;;
# Keep the images: they are loaded once for all tests.
"rmi -a"*) ;;
"pull "*)
    for image in "${args[@]:1}"; do
        [[ $image == -* ]] || docker image inspect "$image" >/dev/null 2>&1 || docker pull "$image" || exit
    done ;;
# podman's `network rm -f` also removes the network's containers.
"network rm -f "*) docker ps -aqf network="${args[3]}" | xargs -r docker rm -f; docker network rm "${args[3]}" ;;
"container exists "*) docker container inspect "${args[2]}" >/dev/null ;;
# Ignore commands that docker does not have.
"pod "* | "manifest "* | "generate "* | "init "* | "untag "* | "system connection "*) ;;
*) exec docker "${args[@]}" ;;
esac
