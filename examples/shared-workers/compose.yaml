x-worker: &worker
  image: busybox
  init: true
  mem_limit: 128m
  volumes: ["queue:/queue"]

services:
  producer:
    <<: *worker
    command:
      - sh
      - -c
      - n=0; while sleep 1; do n=$$((n + 1)); echo "job $$n" > /queue/new; mv /queue/new /queue/$$n.job; done
  consumer:
    <<: *worker
    command:
      - sh
      - -c
      - while sleep 1; do for job in /queue/*.job; do [ -f $$job ] && cat $$job && rm $$job; done; done
volumes:
  queue: {}
