--
-- PostgreSQL database dump
--


-- Dumped from database version 15.20 (Debian 15.20-0+deb12u1)
-- Dumped by pg_dump version 15.20 (Debian 15.20-0+deb12u1)

SET statement_timeout = 0;
SET lock_timeout = 0;
SET idle_in_transaction_session_timeout = 0;
SET client_encoding = 'UTF8';
SET standard_conforming_strings = on;
SELECT pg_catalog.set_config('search_path', '', false);
SET check_function_bodies = false;
SET xmloption = content;
SET client_min_messages = warning;
SET row_security = off;

--
-- Name: public; Type: SCHEMA; Schema: -; Owner: -
--

-- *not* creating schema, since initdb creates it


--
-- Name: SCHEMA public; Type: COMMENT; Schema: -; Owner: -
--

COMMENT ON SCHEMA public IS '';


SET default_tablespace = '';

SET default_table_access_method = heap;

--
-- Name: items; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.items (
    item character varying(20) NOT NULL
);


--
-- Name: litepost_ledger; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_ledger (
    origin text NOT NULL,
    epoch bigint NOT NULL,
    destination text NOT NULL,
    generation bigint NOT NULL,
    lane bigint NOT NULL,
    lanes bigint NOT NULL,
    seq bigint NOT NULL,
    token bigint NOT NULL,
    last_hash text NOT NULL,
    updated_at bigint NOT NULL
);


--
-- Name: litepost_ledger_event; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_ledger_event (
    origin text NOT NULL,
    epoch bigint NOT NULL,
    destination text NOT NULL,
    generation bigint NOT NULL,
    lane bigint NOT NULL,
    seq bigint NOT NULL,
    hash text NOT NULL,
    applied_at bigint NOT NULL
);


--
-- Name: litepost_relay_applied; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.litepost_relay_applied (
    origin text NOT NULL,
    epoch bigint NOT NULL,
    destination text NOT NULL,
    generation bigint NOT NULL,
    lane bigint NOT NULL,
    seq bigint NOT NULL,
    previous_seq bigint NOT NULL,
    replays bigint NOT NULL,
    total_bytes bigint NOT NULL,
    applied_at bigint NOT NULL,
    events text NOT NULL
);


--
-- Name: stock; Type: TABLE; Schema: public; Owner: -
--

CREATE TABLE public.stock (
    id integer NOT NULL,
    item character varying(20),
    n integer
);


--
-- Name: stock_id_seq; Type: SEQUENCE; Schema: public; Owner: -
--

CREATE SEQUENCE public.stock_id_seq
    AS integer
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;


--
-- Name: stock_id_seq; Type: SEQUENCE OWNED BY; Schema: public; Owner: -
--

ALTER SEQUENCE public.stock_id_seq OWNED BY public.stock.id;


--
-- Name: stock id; Type: DEFAULT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.stock ALTER COLUMN id SET DEFAULT nextval('public.stock_id_seq'::regclass);


--
-- Data for Name: items; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.items (item) FROM stdin;
bolt
nut
late
\.


--
-- Data for Name: litepost_ledger; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_ledger (origin, epoch, destination, generation, lane, lanes, seq, token, last_hash, updated_at) FROM stdin;
90975e682f6fe3a9a07e9bfcaf83387f	1	shop.stock	0	0	1	5	5	026036db3443f01c2dab5ada713de292	1798684818235000
\.


--
-- Data for Name: litepost_ledger_event; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_ledger_event (origin, epoch, destination, generation, lane, seq, hash, applied_at) FROM stdin;
90975e682f6fe3a9a07e9bfcaf83387f	1	shop.stock	0	0	-1	1 1 0 0	1798684816609
90975e682f6fe3a9a07e9bfcaf83387f	1	shop.stock	0	0	-4611686018427387904	1798684817851	9223372036854775807
90975e682f6fe3a9a07e9bfcaf83387f	1	shop.stock	0	0	4	4c7e5e9551be3a645a4b50664d311a12	1798684817851
90975e682f6fe3a9a07e9bfcaf83387f	1	shop.stock	0	0	-5	3 1 0 0	1798684818235
\.


--
-- Data for Name: litepost_relay_applied; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.litepost_relay_applied (origin, epoch, destination, generation, lane, seq, previous_seq, replays, total_bytes, applied_at, events) FROM stdin;
90975e682f6fe3a9a07e9bfcaf83387f	1	shop.stock	0	0	1	0	0	268	1798684816609	AgqeieDIGS5irBXR7w
90975e682f6fe3a9a07e9bfcaf83387f	1	shop.stock	0	0	2	1	0	536	1798684817350	AnzqduYxLFKOYYklZA
90975e682f6fe3a9a07e9bfcaf83387f	1	shop.stock	0	0	5	2	0	804	1798684818235	BgJgNts0Q/AcLata2g
\.


--
-- Data for Name: stock; Type: TABLE DATA; Schema: public; Owner: -
--

COPY public.stock (id, item, n) FROM stdin;
1	bolt	1
6	bolt	2
9	late	1
10	bolt	3
\.


--
-- Name: stock_id_seq; Type: SEQUENCE SET; Schema: public; Owner: -
--

SELECT pg_catalog.setval('public.stock_id_seq', 10, true);


--
-- Name: items items_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.items
    ADD CONSTRAINT items_pkey PRIMARY KEY (item);


--
-- Name: litepost_ledger_event litepost_ledger_event_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_ledger_event
    ADD CONSTRAINT litepost_ledger_event_pkey PRIMARY KEY (origin, epoch, destination, generation, lane, seq);


--
-- Name: litepost_ledger litepost_ledger_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_ledger
    ADD CONSTRAINT litepost_ledger_pkey PRIMARY KEY (origin, epoch, destination, generation, lane);


--
-- Name: litepost_relay_applied litepost_relay_applied_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.litepost_relay_applied
    ADD CONSTRAINT litepost_relay_applied_pkey PRIMARY KEY (origin, epoch, destination, generation, lane, seq);


--
-- Name: stock stock_pkey; Type: CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.stock
    ADD CONSTRAINT stock_pkey PRIMARY KEY (id);


--
-- Name: stock stock_item_fkey; Type: FK CONSTRAINT; Schema: public; Owner: -
--

ALTER TABLE ONLY public.stock
    ADD CONSTRAINT stock_item_fkey FOREIGN KEY (item) REFERENCES public.items(item);


--
-- PostgreSQL database dump complete
--


