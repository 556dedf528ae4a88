//! Tests of image transfers between datastores.

use super::*;
use berth_model::ImageId;
use berth_model::stream::ImageTransferOrder;

/// Asks `to` to copy an image to its own datastore, and returns the stream's final message.
async fn transfer(to: &Host, from: &Host, image: ImageId) -> FromNode {
    start_transfer(to, from, image)
        .await
        .next()
        .await
        .expect("the stream ends with a final message")
}

async fn start_transfer(to: &Host, from: &Host, image: ImageId) -> Client {
    let order = ImageTransferOrder {
        image,
        endpoint: EndpointId::SYSTEM,
        from: from.machine.datastore.id,
        to: to.machine.datastore.id,
        host: from.id,
        address: from.address.to_string(),
    };
    let mut client = to.ask(StreamRequest::BringImage(Box::new(order))).await;
    client.accepted().await;
    client
}

async fn load_sample_image(host: &Host) -> ImageId {
    let (messages, _) = load(host, &berth_node_images::testing::sample_archive()).await;
    let Some(FromNode::Loaded(image)) = messages.last() else { panic!("{messages:?}") };
    image.id
}

#[actix_rt::test]
async fn concurrent_requests_fetch_image_from_other_node_once() {
    let target = Host::new().await;
    let source = target.new_peer(2).await;
    let image = load_sample_image(&source).await;
    let all = (0..3).map(|_| transfer(&target, &source, image));
    let ends = futures_util::future::join_all(all).await;
    assert_eq!(ends, [FromNode::End, FromNode::End, FromNode::End]);
    let (copy, original) =
        (target.machine.datastore.base(image), source.machine.datastore.base(image));
    assert!(std::fs::read(copy).unwrap() == std::fs::read(original).unwrap());
    // The image is now present locally, so the source host is not contacted.
    let unreachable = Host { address: ([127, 0, 0, 1], 1).into(), ..source };
    assert_eq!(transfer(&target, &unreachable, image).await, FromNode::End);
    let FromNode::Failed(reason) =
        transfer(&target, &unreachable, ImageId::from_bytes([7; 32])).await
    else {
        panic!("expected an error for an image that no host has");
    };
    assert!(reason.contains(&unreachable.id.to_string()), "{reason}");
}

#[actix_rt::test]
async fn transfer_from_unresponsive_host_times_out() {
    let target = Host::new().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let unresponsive = Host { address, ..target.new_peer(2).await };
    let image = ImageId::from_bytes([7; 32]);
    let serving = async {
        let tls = tls(
            &unresponsive.authority,
            &unresponsive.machine,
            Role::Node,
            &unresponsive.id.to_string(),
        );
        let (tcp, _) = listener.accept().await.unwrap();
        let (mut link, _) = tls.accept(tcp, &[Role::Node]).await.unwrap();
        link.hello(&hello()).await.unwrap();
        assert!(matches!(link.receive::<ToNode>().await, Ok(Some(ToNode::Request(_)))));
        link
    };
    let (mut client, _link) = tokio::join!(start_transfer(&target, &unresponsive, image), serving);
    // Pause the clock, so that timers fire immediately.
    tokio::time::pause();
    let Ok(Some(FromNode::Failed(reason))) = client.0.receive::<FromNode>().await else {
        panic!("expected Failed, because the image was never sent");
    };
    assert!(reason.contains("no data received"), "{reason}");
}

#[actix_rt::test]
async fn host_with_both_datastores_copies_image_locally() {
    let host = Host::new().await;
    let image = load_sample_image(&host).await;
    let (other, machine) = (Machine::new(), &host.machine);
    let reached = [&machine.datastore, &other.datastore].map(|one| (one.id, one.clone()));
    host.node.datastores.send_replace(Arc::new(reached.into()));
    let order = ImageTransferOrder {
        image,
        endpoint: EndpointId::SYSTEM,
        from: machine.datastore.id,
        to: other.datastore.id,
        host: host.id,
        address: "nowhere".to_owned(),
    };
    let mut client = host.ask(StreamRequest::BringImage(Box::new(order))).await;
    client.accepted().await;
    assert_eq!(client.next().await, Some(FromNode::End));
    assert!(other.datastore.base(image).is_file());
}

#[actix_rt::test]
async fn peer_node_may_request_image_export_but_not_image_load() {
    let host = Host::new().await;
    let datastore = host.machine.datastore.id;
    let load = StreamRequest::LoadImages { datastore, endpoint: EndpointId::SYSTEM };
    let refused = host.ask_as(Role::Node, load).await.next().await;
    assert!(matches!(refused, Some(FromNode::Refused(StreamRefusal::Other(_)))), "{refused:?}");
    let mut save = host.ask_as(Role::Node, StreamRequest::SaveImages { images: vec![] }).await;
    save.accepted().await;
}
