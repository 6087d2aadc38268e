//! The meters for access LANs on a Tofino. They limit each *metalink* (the link of a host, or *endpoint*, with a
//! guaranteed rate), each endpoint's requests to the gateway (its *control MLI*), and the *discovery* frames by which
//! the endpoints at a port look for their gateway.
//!
//! The plan gives a rate to a table entry, as if the table had a direct meter. The Tofino program has meter arrays with
//! the same names instead, because the switch's software does not support direct meters. This module tells the session
//! which cell of which array belongs to an entry, and the session then reads and writes the two together.

use dmux_p4rt::P4Info;
use dmux_p4rt::client::{MeterCell, MeterCells};
use dmux_p4rt::p4::v1::TableEntry;
use dmux_tables::internal::{
    DiscoveryPortTable, MetalinkRxAction, MetalinkRxTable, MetalinkTxAction, MetalinkTxTable, Table,
};

use crate::internal::model::METALINK_CELLS;
use crate::internal::plan::Entry;

/// Whether the entries of a table have meters.
pub(super) fn is_metered(table_id: u32) -> bool {
    [DiscoveryPortTable::TABLE_ID, MetalinkRxTable::TABLE_ID, MetalinkTxTable::TABLE_ID].contains(&table_id)
}

/// The ids of a program's meter arrays.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MeterArrays {
    /// For frames from endpoints, indexed by the cell of the metalink.
    rx: u32,
    /// For control MLIs, whose cells follow those of metalinks. Separate, because one array has no room for both.
    control: u32,
    /// For frames to endpoints, likewise.
    tx: u32,
    /// The meters in egress, which get the rates of `tx` (p4src/arch/tna/metalink_meters.p4). Programs up to 0.1.2 lack
    /// them.
    to_client: Option<u32>,
    to_router: Option<u32>,
    /// Indexed by port.
    discovery: u32,
}

impl MeterArrays {
    /// `None` unless the program has all of them.
    pub(super) fn of(p4info: &P4Info) -> Option<Self> {
        let id = |name| p4info.meter_named(name).map(|meter| meter.id);
        Some(Self {
            rx: id("metalink_rx_meter")?,
            control: id("metalink_control_meter")?,
            tx: id("metalink_tx_meter")?,
            to_client: id("metalink_to_client_meter"),
            to_router: id("metalink_to_router_meter"),
            discovery: id("discovery_meter")?,
        })
    }

    /// Whether frames to an endpoint are also metered in egress.
    pub(super) fn has_egress_meters(self) -> bool {
        self.to_client.is_some() && self.to_router.is_some()
    }

    /// The mapping from entries to meter cells, for a session with the switch.
    pub(super) fn cells(self) -> MeterCells {
        let in_egress = self.to_client.into_iter().chain(self.to_router);
        MeterCells::new(move |entry| self.cell_of(entry)).with_copies(self.tx, in_egress)
    }

    /// The meter cell of an entry; `None` if its table has no meter.
    fn cell_of(self, entry: &TableEntry) -> Option<MeterCell> {
        // Skip the decoding of other tables, which have most entries.
        if !is_metered(entry.table_id) {
            return None;
        }

        let (meter_id, index) = match Entry::decode(entry).ok()? {
            Entry::MetalinkRx(_, MetalinkRxAction::Metalink { cell, .. }) => (self.rx, cell),
            Entry::MetalinkRx(_, MetalinkRxAction::MetalinkControl { cell }) => {
                (self.control, cell.checked_sub(METALINK_CELLS.into())?)
            }
            Entry::MetalinkTx(_, MetalinkTxAction::SendMetalink { cell, .. }) => (self.tx, cell),
            Entry::DiscoveryPort(key, _) => (self.discovery, key.port.get().into()),
            _ => return None,
        };
        Some(MeterCell { meter_id, index })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use dmux_p4rt::p4::config::v1;
    use dmux_tables::internal::{
        DiscoveryPortAction, DiscoveryPortKey, EndpointIndex, MetalinkRxKey, MetalinkTxKey, Mli, OutOfProfile,
        P4INFO_TEXT, PortId, Priority8, RouterAction, RouterIndex, RouterKey, VlanId,
    };
    use dmux_wire::{GatewayId, MacAddr, ProtocolId, ProviderId};

    use super::*;

    /// Changes the P4Info of the BMv2 program to have meter arrays like the Tofino program.
    pub(in super::super) fn to_arrays(info: &mut v1::P4Info) {
        let mut direct = std::mem::take(&mut info.direct_meters);
        info.tables.iter_mut().for_each(|table| {
            let metered = |id: &u32| direct.iter().any(|meter| meter.preamble.as_ref().is_some_and(|p| p.id == *id));
            table.direct_resource_ids.retain(|id| !metered(id));
            table.idle_timeout_behavior = 0;
        });
        let mut control = direct[0].clone();
        control.preamble.as_mut().unwrap().name = "metalink_control_meter".into();
        direct.push(control);
        for (n, meter) in (0..).zip(direct) {
            let preamble = meter.preamble.map(|p| v1::Preamble { id: 0x1400_0010 + n, alias: String::new(), ..p });
            info.meters.push(v1::Meter { preamble, spec: meter.spec, size: 16_384, index_type_name: None });
        }
    }

    #[test]
    fn an_entry_maps_to_its_counter_cell() {
        let mut raw = P4Info::from_text(P4INFO_TEXT).unwrap().raw().clone();
        assert_eq!(MeterArrays::of(&P4Info::new(raw.clone()).unwrap()), None);
        to_arrays(&mut raw);
        let arrays = MeterArrays::of(&P4Info::new(raw).unwrap()).unwrap();
        let cell = |entry: Entry| arrays.cell_of(&entry.encode()).map(|cell| (cell.meter_id, cell.index));
        assert_eq!(cell(from_endpoint(5)), Some((arrays.rx, 5)));
        let control = MetalinkRxKey { endpoint: EndpointIndex(3), mli: Mli::CONTROL };
        assert_eq!(
            cell((control, MetalinkRxAction::MetalinkControl { cell: 16_386 }).into()),
            Some((arrays.control, 2))
        );
        assert_eq!(cell(to_endpoint(5)), Some((arrays.tx, 5)));
        let port = DiscoveryPortKey { port: PortId::of::<7>() };
        assert_eq!(cell((port, DiscoveryPortAction::Discover).into()), Some((arrays.discovery, 7)));
        let tunnel = RouterAction::Tunnel { dst: [203, 0, 113, 9].into(), dst_port: 4_000 };
        assert_eq!(cell((RouterKey { router: RouterIndex(5) }, tunnel).into()), None);
    }

    /// An entry of `metalink_tx` that uses this meter cell.
    pub(in super::super) fn to_endpoint(cell: u32) -> Entry {
        let key = MetalinkTxKey { gateway: GatewayId(1), mli: Mli::new(cell + 1).unwrap(), protocol: ProtocolId(41) };
        let action = MetalinkTxAction::SendMetalink {
            port: PortId::of::<7>(),
            src_mac: MacAddr([2; 6]),
            dst_mac: MacAddr([4; 6]),
            vid: VlanId::new(20).unwrap(),
            pcp: Priority8::new(0).unwrap(),
            queue: Priority8::new(0).unwrap(),
            mtu: 1500,
            cell,
        };
        (key, action).into()
    }

    /// An entry of `metalink_rx` that uses this meter cell.
    pub(in super::super) fn from_endpoint(cell: u32) -> Entry {
        let key = MetalinkRxKey { endpoint: EndpointIndex(3), mli: Mli::new(cell + 1).unwrap() };
        let (protocol, provider) = (ProtocolId(41), ProviderId(7));
        (key, MetalinkRxAction::Metalink { protocol, provider, cell, police: OutOfProfile::Drop }).into()
    }
}
