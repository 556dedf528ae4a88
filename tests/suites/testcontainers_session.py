"""A typical testcontainers-python session. It prints its results, and python_clients.py checks them."""

from urllib.request import ProxyHandler, build_opener

from testcontainers.core.container import DockerContainer
from testcontainers.core.network import Network
from testcontainers.core.wait_strategies import LogMessageWaitStrategy

# httpd listens before it daemonizes, so the port is open when the line is logged.
SERVER = "httpd -h /www && echo listening as $ROLE && exec sleep 600"


def main() -> None:
    with Network() as network:
        server = (DockerContainer("busybox", command=["sh", "-c", SERVER], env={"ROLE": "store"}, ports=[80],
                                  network=network, network_aliases=["store"])
                  .with_copy_into_container(b"copied", "/www/index.html")
                  .waiting_for(LogMessageWaitStrategy("listening as store")))
        with server:
            print("log:", server.get_logs()[0].decode().strip())
            url = f"http://{server.get_container_host_ip()}:{server.get_exposed_port(80)}/"
            print("port:", build_opener(ProxyHandler({})).open(url, timeout=30).read().decode())
            result = server.exec(["sh", "-c", "echo $ROLE; exit 3"])
            print("exec:", result.exit_code, result.output.decode().strip())
            with DockerContainer("busybox", command="wget -qO- http://store/", network=network) as client:
                print("alias:", client.wait(), client.get_logs()[0].decode())


if __name__ == "__main__":
    main()
