-- Wireshark dissectors for the headers of dmux (docs/reference/formats.md): shim, origin, probe, substrate and
-- control messages.
--
-- A dissector for a new protocol adds itself to the table "dmux.protocol":
--     DissectorTable.get("dmux.protocol"):add(253, my_protocol)

local DMUX_PORT = 51700
local SUBSTRATE_ETHERTYPE = 0x88b5
local IPV6 = 41
local SHIM_LEN = 8
local ORIGIN_LEN = 8
local PROBE_LEN = 28
local SUBSTRATE_LEN = 4
local FORWARD, RETURN, CONTROL, PROBE = 1, 2, 4, 5
local KINDS = { [0] = "data", "forward", "return", "deliver", "control", "probe" }
local PROBE_TYPES = { "request", "reply" }
local DISCOVERY_MLI = 0
local CONTROL_MLI = 0xffffff
local KEEPALIVE_MARKER = "\0dmux keepalive"
local KEEPALIVE_LEN = 66
local KEEPALIVE_TYPES = { "request", "answer" }
local PACKAGE = "dmux.control.v1."
-- The type of the signed body in each message.
local SIGNED_BODIES = {
    Register = "RegisterBody",
    Keepalive = "SessionBody",
    Deregister = "SessionBody",
    ListPeers = "ListPeersBody",
    Join = "JoinBody",
    Attach = "AttachBody",
}

local dmux = Proto("dmux", "dmux tunnel")
local substrate = Proto("dmux_substrate", "dmux substrate header")
local protocols = DissectorTable.new("dmux.protocol", "dmux protocol", ftypes.UINT16, base.DEC, dmux)

local field = {
    version = ProtoField.uint8("dmux.version", "Version", base.DEC, nil, 0xf0),
    kind = ProtoField.uint8("dmux.kind", "Kind", base.DEC, KINDS, 0x0f),
    metalink = ProtoField.bool("dmux.metalink", "Origin is a metalink", 8, nil, 0x01),
    protocol = ProtoField.uint16("dmux.protocol", "Protocol"),
    provider = ProtoField.uint32("dmux.provider", "Provider"),
    client = ProtoField.ipv4("dmux.origin.client", "Client"),
    port = ProtoField.uint16("dmux.origin.port", "Client's port"),
    service = ProtoField.uint16("dmux.origin.service", "Index of the service address"),
    mli = ProtoField.uint24("dmux.origin.mli", "MLI"),
    gateway = ProtoField.uint16("dmux.origin.gateway", "Gateway"),
    probe_type = ProtoField.uint8("dmux.probe.type", "Type", base.DEC, PROBE_TYPES),
    prober = ProtoField.uint16("dmux.probe.gateway", "Measuring gateway"),
    sequence = ProtoField.uint32("dmux.probe.sequence", "Sequence number"),
    t_out = ProtoField.uint64("dmux.probe.t_out", "Request sent"),
    t_reflect_in = ProtoField.uint64("dmux.probe.t_reflect_in", "Request received"),
    t_reflect_out = ProtoField.uint64("dmux.probe.t_reflect_out", "Reply sent"),
    keepalive = ProtoField.uint8("dmux.keepalive", "Keepalive with a ticket", base.DEC, KEEPALIVE_TYPES),
}
dmux.fields = field

local substrate_field = {
    version = ProtoField.uint8("dmux_substrate.version", "Version", base.DEC, nil, 0xf0),
    shim = ProtoField.bool("dmux_substrate.shim", "A shim follows", 8, nil, 0x01),
    mli = ProtoField.uint24("dmux_substrate.mli", "MLI"),
}
substrate.fields = substrate_field

local truncated = ProtoExpert.new("dmux.truncated", "Truncated header", expert.group.MALFORMED, expert.severity.ERROR)
dmux.experts = { truncated }

---Whether the bytes hold a header of this length. Marks the packet if not.
---@param bytes Tvb
---@param length integer
---@param tree TreeItem
---@return boolean
local function holds(bytes, length, tree)
    if bytes:len() < length then
        tree:add_proto_expert_info(truncated)
    end
    return bytes:len() >= length
end

---The bytes from an offset on; nil if there are none.
---@param bytes Tvb
---@param offset integer
---@return Tvb?
local function rest(bytes, offset)
    return bytes:len() > offset and bytes(offset):tvb() or nil
end

---Names and types of the fields need the .proto files in Wireshark's search paths.
---@param message string
---@param bytes Tvb
---@param packet Pinfo
---@param tree TreeItem
local function protobuf(message, bytes, packet, tree)
    packet.private.pb_msg_type = "message," .. PACKAGE .. message
    Dissector.get("protobuf"):call(bytes, packet, tree)
end

for message, body in pairs(SIGNED_BODIES) do
    local signed = Proto("dmux_" .. message:lower(), "dmux signed part of " .. message)
    function signed.dissector(bytes, packet, tree)
        protobuf(body, bytes, packet, tree)
    end
    DissectorTable.get("protobuf_field"):add(PACKAGE .. message .. ".body", signed)
end

---@param bytes Tvb
---@param packet Pinfo
---@param item TreeItem
local function probe(bytes, packet, item)
    local tree = item:add(bytes(0, PROBE_LEN), "Probe")
    tree:add(field.probe_type, bytes(0, 1))
    tree:add(field.prober, bytes(2, 2))
    tree:add(field.sequence, bytes(4, 4))
    tree:add(field.t_out, bytes(8, 6))
    tree:add(field.t_reflect_in, bytes(14, 6))
    tree:add(field.t_reflect_out, bytes(20, 6))
    packet.cols.info:append(" " .. (PROBE_TYPES[bytes(0, 1):uint()] or "?") .. " " .. bytes(4, 4):uint())
end

---@param bytes Tvb
---@param is_metalink boolean
---@param item TreeItem
local function origin(bytes, is_metalink, item)
    local tree = item:add(bytes(0, ORIGIN_LEN), "Origin")
    if is_metalink then
        tree:add(field.mli, bytes(1, 3))
        tree:add(field.gateway, bytes(4, 2))
    else
        local client = tree:add(field.client, bytes(0, 4))
        -- 240.0.0.0/5
        if bytes(0, 1):bitfield(0, 5) == 30 then
            client:append_text(" (the stand-in of an IPv6 /64)")
        end
        tree:add(field.port, bytes(4, 2))
        tree:add(field.service, bytes(6, 2))
    end
end

---A packet of the new protocol.
---@param protocol integer
---@param bytes Tvb?
---@param packet Pinfo
---@param item TreeItem
---@param root TreeItem
local function payload(protocol, bytes, packet, item, root)
    if not bytes then
        packet.cols.info:append(", keepalive")
    elseif bytes:len() == KEEPALIVE_LEN and bytes:raw(0, #KEEPALIVE_MARKER) == KEEPALIVE_MARKER then
        item:add(field.keepalive, bytes(#KEEPALIVE_MARKER, 1))
        packet.cols.info:append(", keepalive with a ticket")
    elseif protocol == IPV6 and bytes(0, 1):bitfield(0, 4) == 6 then
        Dissector.get("ipv6"):call(bytes, packet, root)
    else
        protocols:try(protocol, bytes, packet, root)
    end
end

function dmux.dissector(bytes, packet, root)
    packet.cols.protocol = "dmux"
    local item = root:add(dmux, bytes())
    if not holds(bytes, SHIM_LEN, item) then
        return
    end
    item:add(field.version, bytes(0, 1))
    item:add(field.kind, bytes(0, 1))
    item:add(field.metalink, bytes(1, 1))
    item:add(field.protocol, bytes(2, 2))
    item:add(field.provider, bytes(4, 4))
    local kind = bytes(0, 1):bitfield(4, 4)
    local protocol = bytes(2, 2):uint()
    packet.cols.info = KINDS[kind] or "unknown kind"
    if kind == CONTROL then
        if holds(bytes, SHIM_LEN + 1, item) then
            protobuf("ControlMessage", bytes(SHIM_LEN):tvb(), packet, root)
        end
    elseif kind == PROBE then
        if holds(bytes, SHIM_LEN + PROBE_LEN, item) then
            probe(bytes(SHIM_LEN):tvb(), packet, item)
        end
    else
        packet.cols.info:append(", protocol " .. protocol)
        local length = SHIM_LEN + ((kind == FORWARD or kind == RETURN) and ORIGIN_LEN or 0)
        if not holds(bytes, length, item) then
            return
        end
        if length > SHIM_LEN then
            origin(bytes(SHIM_LEN):tvb(), bytes(1, 1):bitfield(7, 1) == 1, item)
        end
        item:set_len(length)
        payload(protocol, rest(bytes, length), packet, item, root)
    end
end

function substrate.dissector(bytes, packet, root)
    packet.cols.protocol = "dmux substrate"
    local item = root:add(substrate, bytes())
    if not holds(bytes, SUBSTRATE_LEN, item) then
        return
    end
    item:set_len(SUBSTRATE_LEN)
    item:add(substrate_field.version, bytes(0, 1))
    item:add(substrate_field.shim, bytes(0, 1))
    item:add(substrate_field.mli, bytes(1, 3))
    local mli = bytes(1, 3):uint()
    local after = rest(bytes, SUBSTRATE_LEN)
    packet.cols.info = "MLI " .. mli
    if not after then
        return
    elseif mli == DISCOVERY_MLI or mli == CONTROL_MLI then
        -- Padding follows the message, so its length comes first.
        if holds(after, 2, item) and holds(after, 2 + after(0, 2):uint(), item) and after(0, 2):uint() > 0 then
            protobuf("MetalinkMessage", after(2, after(0, 2):uint()):tvb(), packet, root)
        end
    elseif bytes(0, 1):bitfield(7, 1) == 1 then
        dmux.dissector:call(after, packet, root)
    else
        -- Only the control messages name the metalink's protocol.
        Dissector.get("data"):call(after, packet, root)
    end
end

DissectorTable.get("udp.port"):add(DMUX_PORT, dmux)
DissectorTable.get("ethertype"):add(SUBSTRATE_ETHERTYPE, substrate)
