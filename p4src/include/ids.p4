/* Fixed P4Runtime identifiers.
 * 
 * The top byte is the P4Runtime object type; the rest is a number of this program. An identifier is never reused and
 * never renumbered, because controllers and captures of older releases depend on its meaning. A removed object keeps
 * its line here, marked "retired". Match fields and action parameters are numbered by position, so new ones go last. */

#ifndef DMUX_IDS_P4
#define DMUX_IDS_P4

/* Tables (0x02). Next free: 0x0200002A */
#define TABLE_PORT_ROLE         0x02000001
#define TABLE_SOURCE_GUARD      0x02000002
#define TABLE_PUNT              0x02000003
#define TABLE_LOCAL_SERVICE     0x02000004
#define TABLE_PROBE_PEER        0x02000005
#define TABLE_DEMUX             0x02000006
#define TABLE_BUCKET            0x02000007
#define TABLE_ROUTER            0x02000008
#define TABLE_RETURN_SOURCE     0x02000009
#define TABLE_SERVICE_SOURCE    0x0200000A
#define TABLE_IPV4_ROUTE        0x0200000B
#define TABLE_NEXTHOP           0x0200000C
#define TABLE_ACCESS_PORT       0x0200000D
#define TABLE_ACCESS_VLAN       0x0200000E
#define TABLE_ENDPOINT          0x0200000F
#define TABLE_METALINK_RX       0x02000010
#define TABLE_METALINK_TX       0x02000011
#define TABLE_SHARED_MLI        0x02000012
#define TABLE_LAN_SOURCE        0x02000013
#define TABLE_LAN_FORWARD       0x02000014
#define TABLE_DISCOVERY_PORT    0x02000015
#define TABLE_ANYCAST_ADDRESS   0x02000016
#define TABLE_GROUP             0x02000017
#define TABLE_GROUP_BUCKET      0x02000018
#define TABLE_MEMBER            0x02000019
#define TABLE_PROXY_SOURCE      0x0200001A
#define TABLE_GROUP_SCOPE       0x0200001B
#define TABLE_CPU_PORT          0x0200001C
#define TABLE_TRAFFIC_CLASS     0x0200001D
#define TABLE_SECOND_CHANCE     0x0200001E
#define TABLE_PROTOCOL_FILTER   0x0200001F
#define TABLE_GROUP_FILTER      0x02000020
#define TABLE_GROUP_PORTS       0x02000021
#define TABLE_IPV6_PEER         0x02000022
#define TABLE_IPV6_GUARD        0x02000023
#define TABLE_IPV6_ADDRESS      0x02000024
#define TABLE_IPV6_SOURCE       0x02000025
#define TABLE_IPV6_ROUTE        0x02000026
#define TABLE_IPV6_PROTOCOL_FILTER 0x02000027
#define TABLE_IPV6_GROUP_FILTER 0x02000028
#define TABLE_IPV6_SCOPE        0x02000029

/* Actions (0x01). Next free: 0x0100003F */
#define ACTION_DROP                 0x01000001
#define ACTION_SET_ROLE             0x01000002
#define ACTION_ALLOW                0x01000003
#define ACTION_DENY                 0x01000004
#define ACTION_PUNT                 0x01000005
#define ACTION_SHIM_SERVICE         0x01000006
#define ACTION_GATEWAY_SERVICE      0x01000007
#define ACTION_KNOWN_PEER           0x01000008
#define ACTION_TO_ROUTER            0x01000009
#define ACTION_TO_SET               0x0100000A
#define ACTION_NO_ROUTE             0x0100000B
#define ACTION_TUNNEL               0x0100000C
#define ACTION_ACCEPT_RETURN        0x0100000D
#define ACTION_SET_SERVICE_SOURCE   0x0100000E
#define ACTION_VIA                  0x0100000F
#define ACTION_VIA_GROUP            0x01000010
#define ACTION_DROP_LOCAL           0x01000011
#define ACTION_SET_NEXTHOP          0x01000012
#define ACTION_TO_DRAINING          0x01000013
#define ACTION_SET_ACCESS_LINK      0x01000014
#define ACTION_PROVISIONED          0x01000015
#define ACTION_MULTIPOINT           0x01000016
#define ACTION_SET_ENDPOINT         0x01000017
#define ACTION_METALINK             0x01000018
#define ACTION_METALINK_CONTROL     0x01000019
#define ACTION_TO_METALINK          0x0100001A
#define ACTION_SEND_METALINK        0x0100001B
#define ACTION_SHARED               0x0100001C
#define ACTION_KNOWN_SOURCE         0x0100001D
#define ACTION_NEW_SOURCE           0x0100001E
#define ACTION_TO_PORT              0x0100001F
#define ACTION_FLOOD                0x01000020
#define ACTION_DISCOVER             0x01000021
#define ACTION_GROUP_ADDRESS        0x01000022
#define ACTION_FLOW_ADDRESS         0x01000023
#define ACTION_TO_MEMBERS           0x01000024
#define ACTION_TO_MEMBER            0x01000025
#define ACTION_KNOWN_MEMBER         0x01000026
#define ACTION_ACCEPT_PROXIED       0x01000027
#define ACTION_TO_PROXY             0x01000028
#define ACTION_KNOWN_PROXY          0x01000029
#define ACTION_NUMBERED_FLOW_ADDRESS 0x0100002A
#define ACTION_TO_MEMBERS_BY        0x0100002B
#define ACTION_TO_MEMBER_BY         0x0100002C
#define ACTION_KNOWN_DIRECT         0x0100002D
#define ACTION_TO_SCOPE             0x0100002E
#define ACTION_TO_COPIES            0x0100002F
#define ACTION_SET_CPU_PORT         0x01000030
#define ACTION_SET_QUEUE            0x01000031
#define ACTION_MARK                 0x01000032
#define ACTION_TRY_GATEWAY          0x01000033
#define ACTION_ALLOW_CLIENT         0x01000034
#define ACTION_DENY_CLIENT          0x01000035
#define ACTION_TO_FIRST_PORT        0x01000036
#define ACTION_FROM_GATEWAY         0x01000037
#define ACTION_FROM_DIRECT_MEMBER   0x01000038
#define ACTION_ALLOW_IPV6           0x01000039
#define ACTION_DENY_IPV6            0x0100003A
#define ACTION_OWN_ADDRESS          0x0100003B
#define ACTION_TO_TWIN              0x0100003C
#define ACTION_FROM_TWIN            0x0100003D
#define ACTION_VIA_IPV6             0x0100003E

/* Controller headers (0x04). Next free: 0x04000003 */
#define HEADER_PACKET_IN        0x04000001
#define HEADER_PACKET_OUT       0x04000002

/* Counters (0x12). Next free: 0x12000005 */
#define COUNTER_DROPS           0x12000001
#define COUNTER_METALINK_RX_RED 0x12000002
#define COUNTER_METALINK_TX_RED 0x12000003
#define COUNTER_IPV6_CHECK_ANSWERS 0x12000004

/* Direct counters (0x13). Next free: 0x1300000A */
#define COUNTER_ROUTER          0x13000001
#define COUNTER_RETURN_SOURCE   0x13000002
#define COUNTER_METALINK_RX     0x13000003
#define COUNTER_METALINK_TX     0x13000004
#define COUNTER_MEMBER          0x13000005
#define COUNTER_PROTOCOL_FILTER 0x13000006
#define COUNTER_GROUP_FILTER    0x13000007
#define COUNTER_IPV6_PROTOCOL_FILTER 0x13000008
#define COUNTER_IPV6_GROUP_FILTER 0x13000009

/* Meters (0x14). Next free: 0x14000002 */
#define METER_PUNT              0x14000001

/* Direct meters (0x15). Next free: 0x15000004 */
#define METER_METALINK_RX       0x15000001
#define METER_METALINK_TX       0x15000002
#define METER_DISCOVERY         0x15000003

/* Registers (0x16). Next free: 0x16000012 */
#define REGISTER_CLIENT_SEEN    0x16000001
#define REGISTER_LAST_REPORT    0x16000002
#define REGISTER_FLOW_CLIENT    0x16000003
#define REGISTER_FLOW_GROUP     0x16000004
#define REGISTER_FLOW_MEMBER    0x16000005
#define REGISTER_FLOW_UNTIL     0x16000006
#define REGISTER_FRAGMENT_PORTS 0x16000007
#define REGISTER_MEMBER_ASKED   0x16000008
#define REGISTER_RETURNED       0x16000009
#define REGISTER_FLOW_IPV6_HIGH 0x1600000A
#define REGISTER_FLOW_IPV6_LOW  0x1600000B
#define REGISTER_IPV6_CLIENT_KEY 0x1600000C
#define REGISTER_IPV6_CLIENT_HIGH 0x1600000D
#define REGISTER_IPV6_CLIENT_LOW 0x1600000E
#define REGISTER_IPV6_FRAGMENT_END 0x1600000F
#define REGISTER_IPV6_EXIT      0x16000010
#define REGISTER_METALINK_TX_CREDIT 0x16000011

/* Digests (0x17): p4c derives their identifiers from a hash of their names (lan_source_t, suspicion_t, violation_t). */

#endif
