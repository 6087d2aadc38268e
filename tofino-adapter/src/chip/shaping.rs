//! The shaper of a port whose line is narrower than the port. With it, the queue builds up in the chip, where priorities
//! count. Controllers set it through the same extern as on the embedded switch.

use dmux_p4rt::port_shaping::PortShaping;

use super::Chip;
use super::ports::Port;
use crate::bfrt::proto::update::Type;
use crate::bfrt::{self, DriverError, Value, proto};

const SCHEDULING: &str = "tf1.tm.port.sched_cfg";
const SHAPING: &str = "tf1.tm.port.sched_shaping";
/// Above the largest frame.
pub(super) const BURST_BYTES: u32 = 16_384;
const BITS_PER_KBIT: u64 = 1_000;
const BITS_PER_GBIT: u64 = 1_000_000_000;

impl Chip {
    /// Sets a port's rate and the reserves of its queues. No part is left idle, because no kernel sends beside the chip.
    pub(super) async fn set_shaping(&self, port: Port, shaping: PortShaping) -> Result<(), DriverError> {
        self.set_rate(port, shaping.rate).await?;

        let line = if shaping.rate == 0 { speed(port) } else { shaping.rate.min(speed(port)) };
        let kbit =
            |percent: u32| u32::try_from((line / 100 * u64::from(percent)).div_ceil(BITS_PER_KBIT)).unwrap_or(u32::MAX);
        let guarantees = shaping.reserves.iter().map(|(queue, percent)| (*queue, kbit(*percent))).collect();
        self.set_guaranteed_rates(port.number, &guarantees).await?;

        self.written_shapers.lock().insert(port.number, shaping);
        Ok(())
    }

    /// Sets a port's rate in bit/s. With 0, or at least the port's speed, the shaper is off.
    async fn set_rate(&self, port: Port, rate: u64) -> Result<(), DriverError> {
        let is_shaped = rate != 0 && rate < speed(port);
        let mut updates = Vec::new();
        if is_shaped {
            let kbit = u32::try_from(rate.div_ceil(BITS_PER_KBIT)).unwrap_or(u32::MAX);
            let data = [
                ("unit", Value::Text("BPS")),
                // Rounds down, because a rate above that of the line moves the queue out of the chip.
                ("provisioning", Value::Text("LOWER")),
                ("max_rate", Value::Number(kbit)),
                ("max_burst_size", Value::Number(BURST_BYTES)),
            ];
            updates.push(self.port_update(SHAPING, port, &data)?);
        }
        updates.push(self.port_update(SCHEDULING, port, &[("max_rate_enable", Value::Flag(is_shaped))])?);

        self.driver.write(&updates).await
    }

    pub(super) async fn shaping(&self, port: Port) -> Result<PortShaping, DriverError> {
        let scheduling = self.existing(self.port_key(SCHEDULING, port)?).await?;
        let mut in_chip = 0;
        if self.fixed.table(SCHEDULING)?.row(scheduling).flag("max_rate_enable")? {
            let shaping = self.existing(self.port_key(SHAPING, port)?).await?;
            let kbit: u32 = self.fixed.table(SHAPING)?.row(shaping).number("max_rate")?;
            in_chip = u64::from(kbit) * BITS_PER_KBIT;
        }

        let mut shaping = PortShaping::default();
        shaping.rate = in_chip;
        if let Some(written) = self.written_shapers.lock().get(&port.number) {
            shaping.rate = written.rate;
            shaping.reserves = written.reserves.clone();
            shaping.idle_percent = written.idle_percent;
        }
        shaping.speed = speed(port);
        // A rate such as `INTERFACE_SPEED` leaves the shaper off, and the port's speed is the limit.
        shaping.effective_rate = if in_chip == 0 && shaping.rate != 0 { speed(port) } else { in_chip };
        Ok(shaping)
    }

    fn port_key(&self, table: &str, port: Port) -> Result<proto::TableEntry, DriverError> {
        self.fixed.table(table)?.keyed(&[("dev_port", Value::Number(port.number))])
    }

    fn port_update(&self, table: &str, port: Port, data: &[(&str, Value<'_>)]) -> Result<proto::Update, DriverError> {
        let entry = self.fixed.table(table)?.with_data(self.port_key(table, port)?, None, data)?;
        Ok(bfrt::update(Type::Modify, entry))
    }
}

/// In bit/s.
fn speed(port: Port) -> u64 {
    u64::from(port.line.gbit) * BITS_PER_GBIT
}
