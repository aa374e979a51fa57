CREATE TABLE IF NOT EXISTS litepost_relay_applied (
  origin TEXT NOT NULL, epoch INTEGER NOT NULL, destination TEXT NOT NULL, generation INTEGER NOT NULL, lane INTEGER NOT NULL,
  seq INTEGER NOT NULL, previous_seq INTEGER NOT NULL, replays INTEGER NOT NULL, total_bytes INTEGER NOT NULL, applied_at INTEGER NOT NULL, events TEXT NOT NULL,
  PRIMARY KEY (origin, epoch, destination, generation, lane, seq)
);
