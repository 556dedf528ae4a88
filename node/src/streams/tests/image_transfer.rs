//! Tests of image transfers between datastores.

use super::*;
use berth_model::ImageId;
use berth_model::stream::ImageTransferOrder;

/// Asks `to` to copy an image to its own datastore, and returns the stream's final message.
async fn bring(to: &Host, from: &Host, image: ImageId) -> FromNode {
    begin(to, from, image).await.next().await.expect("the stream ends with a word")
}

async fn begin(to: &Host, from: &Host, image: ImageId) -> Client {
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

async fn loaded(host: &Host) -> ImageId {
    let (said, _) = load(host, &berth_node_images::testing::sample_archive()).await;
    let Some(FromNode::Loaded(image)) = said.last() else { panic!("{said:?}") };
    image.id
}

#[actix_rt::test]
async fn an_image_comes_from_another_node_once_however_many_want_it() {
    let here = Host::new().await;
    let there = here.beside(2).await;
    let image = loaded(&there).await;
    let all = (0..3).map(|_| bring(&here, &there, image));
    let ends = futures_util::future::join_all(all).await;
    assert_eq!(ends, [FromNode::End, FromNode::End, FromNode::End]);
    let (copy, original) =
        (here.machine.datastore.base(image), there.machine.datastore.base(image));
    assert!(std::fs::read(copy).unwrap() == std::fs::read(original).unwrap());
    // The image is now present locally, so the source host is not contacted.
    let nobody = Host { address: ([127, 0, 0, 1], 1).into(), ..there };
    assert_eq!(bring(&here, &nobody, image).await, FromNode::End);
    let FromNode::Failed(reason) = bring(&here, &nobody, ImageId::from_bytes([7; 32])).await else {
        panic!("nobody has this image");
    };
    assert!(reason.contains(&nobody.id.to_string()), "{reason}");
}

#[actix_rt::test]
async fn a_host_that_falls_silent_is_given_up() {
    let here = Host::new().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let mute = Host { address, ..here.beside(2).await };
    let image = ImageId::from_bytes([7; 32]);
    let serving = async {
        let tls = tls(&mute.authority, &mute.machine, Role::Node, &mute.id.to_string());
        let (tcp, _) = listener.accept().await.unwrap();
        let (mut link, _) = tls.accept(tcp, &[Role::Node]).await.unwrap();
        link.hello(&hello()).await.unwrap();
        assert!(matches!(link.receive::<ToNode>().await, Ok(Some(ToNode::Request(_)))));
        link
    };
    let (mut client, _link) = tokio::join!(begin(&here, &mute, image), serving);
    // Pause the clock, so that timers fire immediately.
    tokio::time::pause();
    let Ok(Some(FromNode::Failed(reason))) = client.0.receive::<FromNode>().await else {
        panic!("nobody sent the image");
    };
    assert!(reason.contains("no data received"), "{reason}");
}

#[actix_rt::test]
async fn a_host_that_reaches_both_datastores_asks_nobody() {
    let host = Host::new().await;
    let image = loaded(&host).await;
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
async fn another_node_may_ask_for_images_alone() {
    let host = Host::new().await;
    let datastore = host.machine.datastore.id;
    let load = StreamRequest::LoadImages { datastore, endpoint: EndpointId::SYSTEM };
    let refused = host.ask_as(Role::Node, load).await.next().await;
    assert!(matches!(refused, Some(FromNode::Refused(StreamRefusal::Other(_)))), "{refused:?}");
    let mut save = host.ask_as(Role::Node, StreamRequest::SaveImages { images: vec![] }).await;
    save.accepted().await;
}
