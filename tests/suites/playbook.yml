# The playbook of the suite `ansible`. The modules read DOCKER_HOST.
- hosts: localhost
  gather_facts: false
  vars:
    release: "1"
  module_defaults:
    community.docker.docker_container:
      image: busybox
      pull: never
      state: healthy
      stop_timeout: 1
      # Otherwise Ansible accepts entries that the playbook lacks. Strict labels need `--placement-labels false`.
      comparisons: {mounts: strict, volumes: strict, networks: strict, published_ports: strict}
  tasks:
    - name: network
      community.docker.docker_network:
        name: play-net
        labels: {suite: ansible}
        ipam_config: [{subnet: 10.213.7.0/24}]

    - name: volume
      community.docker.docker_volume:
        name: play-data
        labels: {suite: ansible}
        recreate: options-changed

    - name: store
      community.docker.docker_container:
        name: play-store
        command: [sh, -c, "echo stored > /data/index.html; exec httpd -f -h /data"]
        labels: {suite: ansible}
        memory: 128M
        restart_policy: on-failure
        restart_retries: 3
        volumes: ["play-data:/data"]
        networks: [{name: play-net, aliases: [store]}]
        healthcheck: &health
          test: [CMD, wget, -qO, /dev/null, "http://127.0.0.1/index.html"]
          interval: 1s
          timeout: 20s
          retries: 100

    - name: web
      community.docker.docker_container:
        name: play-web
        command: [sh, -c, "echo $RELEASE $(wget -qO- http://store/) > /tmp/index.html; exec httpd -f -h /tmp"]
        env: {RELEASE: "{{ release }}"}
        labels: {suite: ansible}
        restart_policy: unless-stopped
        published_ports: ["80"]
        networks: [{name: play-net}]
        healthcheck: *health
