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
('b991cd381a059bc9641213589ecf345c',1,'shop.stock',0,0,1,4,1,'0a9e89e0c8192e62ac15d1efed809e18',1798577222359003),
('b991cd381a059bc9641213589ecf345c',2,'shop.stock',0,0,1,6,7,'026036db3443f01c2dab5ada713de292',1798577223488000);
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
('b991cd381a059bc9641213589ecf345c',1,'shop.stock',0,0,-4,'1 1 0 0',1798577222359),
('b991cd381a059bc9641213589ecf345c',2,'shop.stock',0,0,-4611686018427387904,'1798577223172',9223372036854775807),
('b991cd381a059bc9641213589ecf345c',2,'shop.stock',0,0,-5,'1 1 0 0',1798577222718),
('b991cd381a059bc9641213589ecf345c',2,'shop.stock',0,0,0,'4 1798577222468 1',1798577222652),
('b991cd381a059bc9641213589ecf345c',2,'shop.stock',0,0,3,'4c7e5e9551be3a645a4b50664d311a12',1798577223172);
/*!40101 SET @saved_cs_client     = @@character_set_client */;
/*!40101 SET character_set_client = utf8mb4 */;
CREATE TABLE `stock` (
  `id` bigint(20) unsigned NOT NULL AUTO_INCREMENT,
  `item` varchar(20) DEFAULT NULL,
  `n` int(11) DEFAULT NULL,
  PRIMARY KEY (`id`),
  KEY `item` (`item`),
  CONSTRAINT `stock_ibfk_1` FOREIGN KEY (`item`) REFERENCES `items` (`item`)
) ENGINE=InnoDB AUTO_INCREMENT=10 DEFAULT CHARSET=utf8mb4 COLLATE=utf8mb4_general_ci;
/*!40101 SET character_set_client = @saved_cs_client */;
INSERT INTO `stock` VALUES
(6,'bolt',1),
(7,'bolt',2),
(8,'late',1),
(9,'bolt',3);
