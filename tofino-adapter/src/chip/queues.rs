//! Strict priorities for the queues of each port: the program's queue 7 is served first, and queue 0 last. The driver's
//! default gives all queues equal shares. The chip serves guaranteed rates before all other traffic, so they are the
//! reserves of a port's shaper.
//!
//! Four neighbouring ports are a *port group* and share 32 queues. The driver names a queue by its pipe, its port group,
//! and its number within the group.

use std::collections::BTreeMap;

use super::Chip;
use super::shaping::BURST_BYTES;
use crate::bfrt::proto::update::Type;
use crate::bfrt::{self, DriverError, Value, proto};

const PORT_QUEUES: &str = "tf1.tm.port.cfg";
const SCHEDULING: &str = "tf1.tm.queue.sched_cfg";
const SHAPING: &str = "tf1.tm.queue.sched_shaping";
const BUFFERS: &str = "tf1.tm.queue.buffer";

/// Each queue's priority, as the driver returns it.
const PRIORITIES: [&str; 8] = ["LOW", "1", "2", "3", "4", "5", "6", "7"];
/// The first queue with buffer of its own, so that a flood in a lower one cannot take all. Queue 6 has the gateway's own
/// messages, and queue 7 its metalinks.
const FIRST_PROTECTED: usize = 6;
/// The buffer of such a queue, in cells of 80 bytes: about 20 frames of full size.
const PROTECTED_CELLS: u32 = 400;
const PORTS_PER_PIPE: u32 = 128;
const PORTS_PER_GROUP: u32 = 4;

/// A queue's key in the driver.
#[derive(Debug, Clone, Copy)]
struct Queue {
    pipe: u32,
    port_group: u32,
    number: u32,
}

impl Chip {
    pub(super) async fn set_up_queues(&self) -> Result<(), DriverError> {
        // A recirculation port takes all lanes of its group. It needs priorities, because the frames of metalinks loop
        // through it.
        let recirculation = self.layout.recirculation.iter().copied().filter(|port| port % PORTS_PER_GROUP == 0);
        let ports: Vec<u32> = self.ports.iter().map(|port| port.number).chain(recirculation).collect();

        let mut updates = Vec::new();
        for port in ports {
            for (rank, queue) in self.queues_of(port).await?.into_iter().enumerate() {
                updates.extend(self.priority_update(queue, PRIORITIES[rank]).await?);
                if rank >= FIRST_PROTECTED {
                    updates.extend(self.buffer_update(queue).await?);
                }
            }
        }
        self.driver.write(&updates).await
    }

    /// Sets the guaranteed rates of a port's queues in kbit/s, by the program's queue id. The other queues get none.
    pub(super) async fn set_guaranteed_rates(&self, port: u32, rates: &BTreeMap<u32, u32>) -> Result<(), DriverError> {
        let mut updates = Vec::new();
        for (id, queue) in (0..).zip(self.queues_of(port).await?) {
            let rate = rates.get(&id).copied().filter(|kbit| *kbit > 0);
            if let Some(kbit) = rate {
                let data = [
                    ("unit", Value::Text("BPS")),
                    ("provisioning", Value::Text("UPPER")),
                    ("min_rate", Value::Number(kbit)),
                    ("min_burst_size", Value::Number(BURST_BYTES)),
                ];
                updates.push(self.queue_update(SHAPING, queue, &data)?);
            }
            updates.push(self.queue_update(SCHEDULING, queue, &[("min_rate_enable", Value::Flag(rate.is_some()))])?);
        }
        self.driver.write(&updates).await
    }

    fn queue_update(
        &self,
        table: &str,
        queue: Queue,
        data: &[(&str, Value<'_>)],
    ) -> Result<proto::Update, DriverError> {
        let entry = self.fixed.table(table)?.with_data(self.queue_key(table, queue)?, None, data)?;
        Ok(bfrt::update(Type::Modify, entry))
    }

    /// The queues for the program's queue ids 0 to 7.
    async fn queues_of(&self, port: u32) -> Result<Vec<Queue>, DriverError> {
        let table = self.fixed.table(PORT_QUEUES)?;
        let row = table.row(self.existing(table.keyed(&[("dev_port", Value::Number(port))])?).await?);
        let pipe = port / PORTS_PER_PIPE;
        let port_group = row.number("pg_id")?;
        let numbers = row.numbers("egress_qid_queues")?.iter().take(PRIORITIES.len());
        Ok(numbers.map(|&number| Queue { pipe, port_group, number }).collect())
    }

    /// `None` if the queue has this priority already.
    async fn priority_update(&self, queue: Queue, priority: &str) -> Result<Option<proto::Update>, DriverError> {
        let table = self.fixed.table(SCHEDULING)?;
        let key = self.queue_key(SCHEDULING, queue)?;
        // One priority is for traffic within a guaranteed rate, and the other for the rest.
        let row = table.row(self.existing(key.clone()).await?);
        if row.text("min_priority")? == priority && row.text("max_priority")? == priority {
            return Ok(None);
        }
        let data = [("min_priority", Value::Text(priority)), ("max_priority", Value::Text(priority))];
        Ok(Some(bfrt::update(Type::Modify, table.with_data(key, None, &data)?)))
    }

    /// `None` if the queue has its buffer already.
    async fn buffer_update(&self, queue: Queue) -> Result<Option<proto::Update>, DriverError> {
        let table = self.fixed.table(BUFFERS)?;
        let key = self.queue_key(BUFFERS, queue)?;
        let cells: u32 = table.row(self.existing(key.clone()).await?).number("guaranteed_cells")?;
        if cells >= PROTECTED_CELLS {
            return Ok(None);
        }
        let data = [("guaranteed_cells", Value::Number(PROTECTED_CELLS))];
        Ok(Some(bfrt::update(Type::Modify, table.with_data(key, Some("shared_pool"), &data)?)))
    }

    fn queue_key(&self, table: &str, queue: Queue) -> Result<proto::TableEntry, DriverError> {
        let key = [("pg_id", Value::Number(queue.port_group)), ("pg_queue", Value::Number(queue.number))];
        Ok(proto::TableEntry { entry_tgt: Some(bfrt::pipe(queue.pipe)), ..self.fixed.table(table)?.keyed(&key)? })
    }

    /// Reads an entry of the traffic manager, whose tables have one for each port or queue.
    pub(super) async fn existing(&self, key: proto::TableEntry) -> Result<proto::TableEntry, DriverError> {
        self.driver.read(key).await?.ok_or_else(|| DriverError::Lacks("the queues of a port".to_owned()))
    }
}
