//! Sends the commands of XA.

use magnetar_proto_openwire::Command;
use magnetar_proto_openwire::commands::TransactionInfo;
use magnetar_proto_openwire::ids::TransactionId;

use super::Connection;
use crate::clients::Retry;

impl Connection {
    pub(crate) async fn xa(&mut self, xid: &TransactionId, operation: u8) -> Result<(), Retry> {
        self.call(self.transaction_command(xid, operation)).await
    }

    /// Returns the branches in doubt.
    pub(crate) async fn recover(&mut self) -> Result<Vec<TransactionId>, Retry> {
        let info = TransactionInfo { connection: None, id: None, operation: TransactionInfo::RECOVER };
        self.call(Command::TransactionInfo(info)).await?;
        Ok(std::mem::take(&mut self.recovered))
    }
}
