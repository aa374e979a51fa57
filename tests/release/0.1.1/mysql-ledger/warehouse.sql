/*!40101 SET @saved_cs_client     = @@character_set_client */;
/*!40101 SET character_set_client = utf8mb4 */;
CREATE TABLE `items` (
  `item` varchar(20) NOT NULL,
  PRIMARY KEY (`item`)
) ENGINE=InnoDB DEFAULT CHARSET=latin1 COLLATE=latin1_swedish_ci;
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
('971b891a5236d47876149302fd5ab454',1,'shop.stock',0,0,1,7,3,'04be0070c878006e54f9c71fb823bf32',1798223619887);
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
('971b891a5236d47876149302fd5ab454',1,'shop.stock',0,0,3,'4c7e5e9551be3a645a4b50664d311a12',1798223619916);
/*!40101 SET @saved_cs_client     = @@character_set_client */;
/*!40101 SET character_set_client = utf8mb4 */;
CREATE TABLE `stock` (
  `id` bigint(20) unsigned NOT NULL AUTO_INCREMENT,
  `item` varchar(20) DEFAULT NULL,
  `n` int(11) DEFAULT NULL,
  PRIMARY KEY (`id`),
  KEY `item` (`item`),
  CONSTRAINT `stock_ibfk_1` FOREIGN KEY (`item`) REFERENCES `items` (`item`)
) ENGINE=InnoDB AUTO_INCREMENT=11 DEFAULT CHARSET=latin1 COLLATE=latin1_swedish_ci;
/*!40101 SET character_set_client = @saved_cs_client */;
INSERT INTO `stock` VALUES
(6,'bolt',1),
(7,'nut',1),
(8,'bolt',2),
(9,'nut',2),
(10,'late',1);
