//! Connects the election to the interface: frames, timers and the cluster address.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, interval_at};

use crate::election::{AGENT_SILENCE_TICKS, Election, ElectionActions, InitialState, TICK};
use crate::error::AddressError;
use crate::frames::{self, LinkHost, MESSAGE_PORT, ReceivedFrame};
use crate::link::{Netlink, NodeLink};
use crate::link_sockets::LinkSockets;
use crate::message::{MAX_REPORTS_PER_MESSAGE, MessagePurpose, NodeMessage};
use crate::plan::{AddressKind, AddressPlan, AddressStatuses};

/// Without an agent, the kernel removes the cluster address by the time at which other nodes claim it.
const ADDRESS_LIFETIME: Duration = TICK.saturating_mul(AGENT_SILENCE_TICKS);
/// How often the cluster address is renewed, and the interface is read again.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3);
const MAX_DATAGRAM_BYTES: usize = 1500;

pub struct ElectionConfig {
    /// Separates the messages of clusters in the same network.
    pub cluster_id: String,
    pub node_address: IpAddr,
    /// The addresses that the previous agent of this node held.
    pub formerly_held: BTreeSet<IpAddr>,
    pub plan: watch::Receiver<AddressPlan>,
    pub statuses: watch::Sender<AddressStatuses>,
}

/// Competes for the planned addresses until the future is dropped or the interface cannot be used. In both cases the
/// cluster address stays on the interface until its lifetime ends.
pub async fn run_address_election(config: ElectionConfig) -> Result<Infallible, AddressError> {
    let mut plan = config.plan.clone();
    let netlink = Netlink::open()?;
    let link = netlink.read_link(config.node_address).await?;
    let udp_socket = UdpSocket::bind((config.node_address, MESSAGE_PORT)).await;
    let udp_socket = udp_socket.map_err(AddressError::socket("listen on UDP port 8473"))?;
    let mut runner = ElectionRunner {
        election: Election::new(config.node_address),
        sockets: LinkSockets::open(link.index, config.node_address.is_ipv6())?,
        kinds: BTreeMap::new(),
        nonce: rand::random(),
        config,
        netlink,
        link,
    };
    runner.apply_plan().await?;
    runner.renew_cluster_address().await?;
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut renewals = interval_at(Instant::now() + RENEWAL_INTERVAL, RENEWAL_INTERVAL);
    renewals.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut datagram = [0; MAX_DATAGRAM_BYTES];
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                let actions = runner.election.tick();
                runner.execute(actions).await?;
                runner.publish_statuses();
            }
            frame = runner.sockets.receive() => if let Some(frame) = frame {
                runner.receive_frame(frame).await?;
            },
            Ok((length, source)) = udp_socket.recv_from(&mut datagram) => {
                runner.receive_datagram(&datagram[..length], source).await?;
            }
            Ok(()) = plan.changed() => runner.apply_plan().await?,
            _ = renewals.tick() => {
                runner.link = runner.netlink.read_link(runner.config.node_address).await?;
                runner.apply_plan().await?;
                runner.renew_cluster_address().await?;
            }
        }
    }
}

struct ElectionRunner {
    config: ElectionConfig,
    election: Election,
    netlink: Netlink,
    link: NodeLink,
    sockets: LinkSockets,
    kinds: BTreeMap<IpAddr, AddressKind>,
    /// The random number in this node's questions.
    nonce: u64,
}

impl ElectionRunner {
    async fn apply_plan(&mut self) -> Result<(), AddressError> {
        let AddressPlan { members, mut addresses } = self.config.plan.borrow().clone();
        let (link, own_address) = (&self.link, self.config.node_address);
        let is_fixed = |address: &IpAddr| members.contains(address) || link.router == Some(*address);
        addresses.retain(|address, _| link.is_on_link(*address) && !is_fixed(address));
        let has_ipv6 = own_address.is_ipv6() || addresses.keys().any(IpAddr::is_ipv6);
        if !self.sockets.is_open_for(link.index, has_ipv6) {
            self.sockets = LinkSockets::open(link.index, has_ipv6)?;
        }
        let is_neighbour = |node: &IpAddr| {
            *node != own_address && node.is_ipv4() == own_address.is_ipv4() && link.is_on_link(*node)
        };
        self.election
            .neighbours
            .configure(link.router, members.iter().copied().filter(is_neighbour).collect());
        let suitabilities =
            addresses.iter().map(|(address, planned)| (*address, planned.suitability)).collect();
        let actions = self.election.set_addresses(&suitabilities, |address| {
            match (self.config.formerly_held.remove(&address), link.has_address(address)) {
                (true, true) => InitialState::Holder,
                (true, false) => InitialState::FormerHolder,
                (false, _) => InitialState::Standby,
            }
        });
        self.execute(actions).await?;
        self.kinds = addresses.iter().map(|(address, planned)| (*address, planned.kind)).collect();
        self.publish_statuses();
        Ok(())
    }

    fn is_cluster_address(&self, address: IpAddr) -> bool {
        self.kinds.get(&address) == Some(&AddressKind::Cluster)
    }

    async fn renew_cluster_address(&self) -> Result<(), AddressError> {
        let address = self.election.held_addresses().find(|address| self.is_cluster_address(*address));
        match address {
            Some(address) => self.netlink.add_address(self.link.index, address, ADDRESS_LIFETIME).await,
            None => Ok(()),
        }
    }

    async fn receive_frame(&mut self, frame: ReceivedFrame) -> Result<(), AddressError> {
        match frame {
            ReceivedFrame::ArpRequest { sender, target } => {
                // An announcement of another machine has the same sender and target, and is not answered.
                let is_question = sender.address != IpAddr::V4(target);
                if is_question
                    && self.election.is_holding(target.into())
                    && !self.is_cluster_address(target.into())
                {
                    self.sockets.send(&frames::arp_reply_frame(self.link.host.mac, target, sender));
                }
                self.record_address_use(sender);
            }
            ReceivedFrame::Advertisement(host) => {
                self.election.neighbours.record_answer(host);
                self.record_address_use(host);
            }
            ReceivedFrame::Message { source, payload } => {
                let Some(message) = self.decode_message(&payload) else { return Ok(()) };
                self.election.neighbours.record_node_mac(LinkHost { address: message.sender, mac: source });
                let actions = self.election.receive_reports(message.sender, &message.reports);
                self.execute(actions).await?;
            }
        }
        Ok(())
    }

    fn record_address_use(&mut self, host: LinkHost) {
        if !self.link.own_macs.contains(&host.mac) {
            self.election.record_address_use(host);
        }
    }

    async fn receive_datagram(&mut self, payload: &[u8], source: SocketAddr) -> Result<(), AddressError> {
        let Some(message) = self.decode_message(payload) else { return Ok(()) };
        if message.sender != source.ip() || !self.election.neighbours.nodes().contains(&message.sender) {
            return Ok(());
        }
        match message.purpose {
            MessagePurpose::Question(nonce) => {
                for answer in self.encode_reports(MessagePurpose::Answer(nonce)) {
                    self.send_through_router(message.sender, &answer);
                }
            }
            MessagePurpose::Answer(nonce) if nonce == self.nonce => {
                let actions = self.election.receive_reports(message.sender, &message.reports);
                self.execute(actions).await?;
            }
            MessagePurpose::Answer(_) | MessagePurpose::Broadcast => {}
        }
        Ok(())
    }

    async fn execute(&mut self, actions: ElectionActions) -> Result<(), AddressError> {
        let NodeLink { index, host, .. } = self.link;
        for address in actions.release {
            if self.is_cluster_address(address)
                && let Err(error) = self.netlink.remove_address(index, address).await
            {
                // Another program may have removed the address. Otherwise, the address expires with its lifetime.
                tracing::warn!(%address, error = &error as &dyn std::error::Error, "cannot release floating address");
            }
            tracing::info!(%address, "released floating address");
        }
        for address in actions.acquire {
            if self.is_cluster_address(address) {
                self.netlink.add_address(index, address, ADDRESS_LIFETIME).await?;
            }
            tracing::info!(%address, "acquired floating address");
        }
        // The Wi-Fi chip of a Pi answers ARP requests and neighbour solicitations for the addresses of its interface, and
        // drops all others. Its driver turns that off in promiscuous mode (`_brcmf_set_multicast_list` in brcmfmac).
        self.sockets.set_promiscuous(self.link.is_wifi && self.election.held_addresses().next().is_some())?;
        let mut frames = Vec::new();
        if actions.must_broadcast_reports {
            let messages = self.encode_reports(MessagePurpose::Broadcast);
            frames.extend(messages.iter().map(|message| frames::broadcast_message_frame(host.mac, message)));
        }
        frames.extend(
            actions.announce.iter().flat_map(|address| frames::announcement_frames(host.mac, *address)),
        );
        frames.extend(actions.probe.iter().map(|address| frames::probe_frame(host.mac, *address)));
        frames.extend(
            actions.solicit.iter().map(|(address, mac)| frames::solicitation_frame(host, *address, *mac)),
        );
        frames.iter().for_each(|frame| self.sockets.send(frame));
        if actions.must_ask_through_router {
            let question = self.new_message(MessagePurpose::Question(self.nonce)).encode();
            self.election
                .neighbours
                .nodes()
                .iter()
                .for_each(|node| self.send_through_router(*node, &question));
        }
        Ok(())
    }

    fn send_through_router(&self, node: IpAddr, message: &[u8]) {
        if let Some(router) = self.election.neighbours.router_mac() {
            self.sockets.send(&frames::routed_message_frame(self.link.host, router, node, message));
        }
    }

    fn new_message(&self, purpose: MessagePurpose) -> NodeMessage {
        let (cluster_id, sender) = (self.config.cluster_id.clone(), self.config.node_address);
        NodeMessage { cluster_id, sender, purpose, reports: Vec::new() }
    }

    fn encode_reports(&self, purpose: MessagePurpose) -> Vec<Vec<u8>> {
        let reports = self.election.reports();
        let encode =
            |reports: &[_]| NodeMessage { reports: reports.to_vec(), ..self.new_message(purpose) }.encode();
        reports.chunks(MAX_REPORTS_PER_MESSAGE).map(encode).collect()
    }

    fn decode_message(&self, payload: &[u8]) -> Option<NodeMessage> {
        NodeMessage::decode(payload).filter(|message| message.cluster_id == self.config.cluster_id)
    }

    fn publish_statuses(&self) {
        let statuses = self.election.statuses();
        self.config.statuses.send_if_modified(|current| std::mem::replace(current, statuses) != *current);
    }
}
