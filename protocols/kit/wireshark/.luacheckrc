-- The globals of Wireshark's Lua API.
read_globals = { "Dissector", "DissectorTable", "Proto", "ProtoExpert", "ProtoField", "base", "expert", "ftypes" }
