/*!40101 SET @saved_cs_client     = @@character_set_client */;
/*!40101 SET character_set_client = utf8mb4 */;
CREATE TABLE `items` (
  `item` varchar(20) NOT NULL,
  PRIMARY KEY (`item`)
) ENGINE=InnoDB DEFAULT CHARSET=utf8mb4 COLLATE=utf8mb4_general_ci;
/*!40101 SET character_set_client = @saved_cs_client */;
INSERT INTO `items` VALUES
('bolt'),
('late'),
('nut');
/*!40101 SET @saved_cs_client     = @@character_set_client */;
/*!40101 SET character_set_client = utf8mb4 */;
CREATE TABLE `litepost_ledger` (
  `origin` varchar(64) NOT NULL,
  `epoch` bigint(20) NOT NULL,
  `destination` varchar(255) NOT NULL,
  `generation` bigint(20) NOT NULL,
  `lane` bigint(20) NOT NULL,
  `lanes` bigint(20) NOT NULL,
  `seq` bigint(20) NOT NULL,
  `token` bigint(20) NOT NULL,
  `last_hash` varchar(64) NOT NULL,
  `updated_at` bigint(20) NOT NULL,
  PRIMARY KEY (`origin`,`epoch`,`destination`,`generation`,`lane`)
) ENGINE=InnoDB DEFAULT CHARSET=utf8mb4 COLLATE=utf8mb4_bin;
/*!40101 SET character_set_client = @saved_cs_client */;
INSERT INTO `litepost_ledger` VALUES
('5352f71f4ab35d467086c882130ef521',1,'shop.stock',0,0,1,5,5,'026036db3443f01c2dab5ada713de292',1798684824873000);
/*!40101 SET @saved_cs_client     = @@character_set_client */;
/*!40101 SET character_set_client = utf8mb4 */;
CREATE TABLE `litepost_ledger_event` (
  `origin` varchar(64) NOT NULL,
  `epoch` bigint(20) NOT NULL,
  `destination` varchar(255) NOT NULL,
  `generation` bigint(20) NOT NULL,
  `lane` bigint(20) NOT NULL,
  `seq` bigint(20) NOT NULL,
  `hash` varchar(64) NOT NULL,
  `applied_at` bigint(20) NOT NULL,
  PRIMARY KEY (`origin`,`epoch`,`destination`,`generation`,`lane`,`seq`)
) ENGINE=InnoDB DEFAULT CHARSET=utf8mb4 COLLATE=utf8mb4_bin;
/*!40101 SET character_set_client = @saved_cs_client */;
INSERT INTO `litepost_ledger_event` VALUES
('5352f71f4ab35d467086c882130ef521',1,'shop.stock',0,0,-4611686018427387904,'1798684824593',9223372036854775807),
('5352f71f4ab35d467086c882130ef521',1,'shop.stock',0,0,-5,'3 1 0 0',1798684824873),
('5352f71f4ab35d467086c882130ef521',1,'shop.stock',0,0,-1,'1 1 0 0',1798684823930),
('5352f71f4ab35d467086c882130ef521',1,'shop.stock',0,0,4,'4c7e5e9551be3a645a4b50664d311a12',1798684824593);
/*!40101 SET @saved_cs_client     = @@character_set_client */;
/*!40101 SET character_set_client = utf8mb4 */;
CREATE TABLE `litepost_relay_applied` (
  `origin` varchar(64) NOT NULL,
  `epoch` bigint(20) NOT NULL,
  `destination` varchar(255) NOT NULL,
  `generation` bigint(20) NOT NULL,
  `lane` bigint(20) NOT NULL,
  `seq` bigint(20) NOT NULL,
  `previous_seq` bigint(20) NOT NULL,
  `replays` bigint(20) NOT NULL,
  `total_bytes` bigint(20) NOT NULL,
  `applied_at` bigint(20) NOT NULL,
  `events` longtext NOT NULL,
  PRIMARY KEY (`origin`,`epoch`,`destination`,`generation`,`lane`,`seq`)
) ENGINE=InnoDB DEFAULT CHARSET=utf8mb4 COLLATE=utf8mb4_bin;
/*!40101 SET character_set_client = @saved_cs_client */;
INSERT INTO `litepost_relay_applied` VALUES
('5352f71f4ab35d467086c882130ef521',1,'shop.stock',0,0,1,0,0,268,1798684823930,'AgqeieDIGS5irBXR7w'),
('5352f71f4ab35d467086c882130ef521',1,'shop.stock',0,0,2,1,0,536,1798684824300,'AnzqduYxLFKOYYklZA'),
('5352f71f4ab35d467086c882130ef521',1,'shop.stock',0,0,5,2,0,804,1798684824873,'BgJgNts0Q/AcLata2g');
/*!40101 SET @saved_cs_client     = @@character_set_client */;
/*!40101 SET character_set_client = utf8mb4 */;
CREATE TABLE `stock` (
  `id` bigint(20) unsigned NOT NULL AUTO_INCREMENT,
  `item` varchar(20) DEFAULT NULL,
  `n` int(11) DEFAULT NULL,
  PRIMARY KEY (`id`),
  KEY `item` (`item`),
  CONSTRAINT `stock_ibfk_1` FOREIGN KEY (`item`) REFERENCES `items` (`item`)
) ENGINE=InnoDB AUTO_INCREMENT=11 DEFAULT CHARSET=utf8mb4 COLLATE=utf8mb4_general_ci;
/*!40101 SET character_set_client = @saved_cs_client */;
INSERT INTO `stock` VALUES
(1,'bolt',1),
(6,'bolt',2),
(9,'late',1),
(10,'bolt',3);
