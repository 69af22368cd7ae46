//! Queries the kernel over netlink for this machine's addresses and the types of their interfaces. This needs no
//! capability.

use std::{io, os::fd::OwnedFd};

use ipnet::IpNet;
use matrixkv_env::real::os::route_socket;
use netlink_packet_core::{Emitable, NLM_F_DUMP, NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NetlinkPayload};
use netlink_packet_route::{
    RouteNetlinkMessage,
    address::{AddressAttribute, AddressMessage},
    link::{InfoKind, LinkAttribute, LinkInfo, LinkMessage},
};

/// The size of the receive buffer. The kernel puts at most 32 kB of a dump into one datagram.
const NETLINK_BUFFER_BYTES: usize = 64 << 10;

/// An IP address of one of this machine's network interfaces.
#[derive(Debug)]
pub(super) struct InterfaceAddress {
    /// The address, with the prefix length of its subnet.
    pub network: IpNet,
    pub is_veth: bool,
}

pub(super) fn list_interface_addresses() -> io::Result<Vec<InterfaceAddress>> {
    let socket = route_socket()?;
    let mut veths = Vec::new();
    for message in request_netlink_dump(&socket, RouteNetlinkMessage::GetLink(LinkMessage::default()))? {
        if let RouteNetlinkMessage::NewLink(link) = message
            && is_veth(&link)
        {
            veths.push(link.header.index);
        }
    }
    let mut addresses = Vec::new();
    for message in request_netlink_dump(&socket, RouteNetlinkMessage::GetAddress(AddressMessage::default()))? {
        if let RouteNetlinkMessage::NewAddress(address) = message
            && let Some(network) = local_network_of(&address)
        {
            addresses.push(InterfaceAddress { network, is_veth: veths.contains(&address.header.index) });
        }
    }
    Ok(addresses)
}

fn is_veth(link: &LinkMessage) -> bool {
    link.attributes.iter().any(|attribute| {
        matches!(attribute, LinkAttribute::LinkInfo(info) if info.contains(&LinkInfo::Kind(InfoKind::Veth)))
    })
}

/// Returns the local address and prefix length from `message`. On a point-to-point link, `Address` is the remote end
/// and `Local` is ours. On other links, IPv6 reports only `Address`.
fn local_network_of(message: &AddressMessage) -> Option<IpNet> {
    let mut own = None;
    for attribute in &message.attributes {
        match attribute {
            AddressAttribute::Local(address) => own = Some(*address),
            AddressAttribute::Address(address) => own = own.or(Some(*address)),
            _ => {}
        }
    }
    IpNet::new(own?, message.header.prefix_len).ok()
}

/// Sends `request`, and collects all messages of the response.
fn request_netlink_dump(socket: &OwnedFd, request: RouteNetlinkMessage) -> io::Result<Vec<RouteNetlinkMessage>> {
    let mut request = NetlinkMessage::new(NetlinkHeader::default(), request.into());
    request.header.flags = NLM_F_DUMP | NLM_F_REQUEST;
    let mut bytes = Vec::new();
    request.emit(&mut bytes).map_err(io::Error::other)?;
    rustix::io::write(socket, &bytes)?;

    let mut messages = Vec::new();
    let mut datagram = vec![0; NETLINK_BUFFER_BYTES];
    loop {
        let length = rustix::io::retry_on_intr(|| rustix::io::read(socket, &mut datagram[..]))?;
        let mut rest = &datagram[..length];
        while !rest.is_empty() {
            let message = NetlinkMessage::<RouteNetlinkMessage>::deserialize(rest).map_err(io::Error::other)?;
            rest = rest.get((message.header.length as usize).next_multiple_of(4)..).unwrap_or_default();
            match message.payload {
                NetlinkPayload::InnerMessage(message) => messages.push(message),
                NetlinkPayload::Done(_) => return Ok(messages),
                NetlinkPayload::Error(error) => return Err(error.to_io()),
                _ => {}
            }
        }
    }
}
