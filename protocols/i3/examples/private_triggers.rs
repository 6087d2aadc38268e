//! The two programs of the i3 distribution: they meet at a public trigger, and go on by private ones.
//!
//! ```text
//! dmux client --protocol 257 --socket 127.0.0.1:6001 --events &
//! private_triggers receive greetings      # on one host
//! private_triggers send greetings hello   # on another one
//! ```

use std::time::Duration;

use dmux_i3::{Host, Id, Received, Target};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    run(&std::env::args().skip(1).collect::<Vec<_>>()).await
}

pub async fn run(arguments: &[String]) -> Result<()> {
    let host = Host::connect("127.0.0.1:6001".parse()?, rand::random()).await?;
    let private = host.private_id().await;
    host.insert(private, Target::Host).await?;
    match arguments {
        [verb, topic] if verb == "receive" => receive(&host, private, Id::of(topic)).await,
        [verb, topic, text] if verb == "send" => send(&host, private, Id::of(topic), text).await,
        _ => Err("usage: private_triggers receive TOPIC | send TOPIC TEXT".into()),
    }
}

/// Prints the texts for its private trigger, and answers each packet with that trigger.
async fn receive(host: &Host, private: Id, public: Id) -> Result<()> {
    host.insert(public, Target::Host).await?;
    loop {
        let Received::Packet { id, data, .. } = host.receive().await else { continue };
        let Some((sender, text)) = Id::split_from(&data) else { continue };
        if id == private {
            println!("{}", text.escape_ascii());
        }
        host.send(&[sender], &private.to_bytes())?;
    }
}

async fn send(host: &Host, private: Id, public: Id, text: &str) -> Result<()> {
    let receiver = ask(host, public, &private.to_bytes()).await?;
    ask(host, receiver, &[&private.to_bytes(), text.as_bytes()].concat()).await.map(drop)
}

/// Repeats a packet until the receiver answers with its private trigger.
async fn ask(host: &Host, to: Id, packet: &[u8]) -> Result<Id> {
    loop {
        host.send(&[to], packet)?;
        match tokio::time::timeout(Duration::from_secs(1), host.receive()).await {
            Ok(Received::Packet { data, .. }) => return Ok(Id::split_from(&data).ok_or("no identifier")?.0),
            Ok(Received::NoTrigger(_)) => return Err("no host receives this topic".into()),
            _ => {}
        }
    }
}
