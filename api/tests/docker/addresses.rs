//! Tests of the network option that decides which addresses stopped containers keep.

use crate::cell::with_networks;
use serde_json::json;

#[test]
fn network_with_keep_addresses_all_never_reassigns_stopped_container_address() {
    with_networks(1, |cell| async move {
        cell.load_busybox().await;
        // A /30 subnet has an address for only one container.
        let network = |which: &str| {
            let ipam = json!({"Config": [{"Subnet": "10.5.0.0/30"}]});
            json!({"Name": "back", "IPAM": ipam, "Options": {"berth.keep-addresses": which}})
        };
        let invalid = cell.send("/networks/create", network("some")).await;
        let text = "invalid value for berth.keep-addresses: \"some\"; use auto or all";
        assert_eq!((invalid.status, invalid.message()), (400, text.to_owned()));
        for policy in ["auto", "drawn"] {
            assert_eq!(cell.send("/networks/create", network(policy)).await.status, 201);
            let inspected = cell.get("/networks/back").await.json();
            assert_eq!(inspected["Options"], json!({"berth.keep-addresses": "drawn"}));
            assert_eq!(
                crate::cell::http::delete(cell.docker, "/v1.50/networks/back").await.status,
                204
            );
        }
        assert_eq!(cell.send("/networks/create", network("all")).await.status, 201);
        let inspected = cell.get("/networks/back").await.json();
        assert_eq!(inspected["Options"], json!({"berth.keep-addresses": "all"}));

        let dynamic_request =
            json!({"Image": "busybox", "Cmd": ["sleep"], "HostConfig": {"NetworkMode": "back"}});
        let mut static_request = dynamic_request.clone();
        static_request["NetworkingConfig"] =
            json!({"EndpointsConfig": {"back": {"IPAMConfig": {"IPv4Address": "10.5.0.2"}}}});
        cell.created("old", &["sleep"], static_request.clone()).await;
        assert_eq!(cell.post("/containers/old/start").await.status, 204);
        assert_eq!(cell.post("/containers/old/stop?t=1").await.status, 204);
        let taken = "Address already in use: 10.5.0.2 on network back is assigned to container old";
        let full = "no available IPv4 addresses on network back: all of 10.5.0.0/30 are allocated, \
                    including to stopped containers; remove containers, or create a larger network";
        for (body, text) in [(static_request, taken), (dynamic_request, full)] {
            let refused = cell.create("?name=new", body).await;
            assert_eq!((refused.status, refused.message()), (409, text.to_owned()));
        }
        assert_eq!(cell.post("/containers/old/start").await.status, 204);
        let inspected = cell.get("/containers/old/json").await.json();
        assert_eq!(inspected["NetworkSettings"]["Networks"]["back"]["IPAddress"], "10.5.0.2");
    });
}
