package relay

// frameKind is the type of a frame.
type frameKind uint8

// The kinds of frame.
const (
	kindHello       frameKind = 1
	kindWelcome     frameKind = 2
	kindPing        frameKind = 3
	kindPong        frameKind = 4
	kindGoodbye     frameKind = 5
	kindPush        frameKind = 16
	kindPull        frameKind = 17
	kindReply       frameKind = 18
	kindError       frameKind = 19
	kindCancel      frameKind = 20
	kindPublish     frameKind = 32
	kindEvent       frameKind = 33
	kindSubscribe   frameKind = 34
	kindUnsubscribe frameKind = 35
	kindHistory     frameKind = 36
	kindPresence    frameKind = 37
	kindJoined      frameKind = 38
	kindLeft        frameKind = 39
	kindOccupied    frameKind = 40
	kindVacated     frameKind = 41
	kindLastValues  frameKind = 42
	kindWill        frameKind = 43
	kindUpdated     frameKind = 44
	kindRegister    frameKind = 48
	kindUnregister  frameKind = 49
	kindBind        frameKind = 56
	kindRefresh     frameKind = 57
	kindAck         frameKind = 64
	kindNack        frameKind = 65
	kindCredit      frameKind = 66
	kindConsume     frameKind = 67
	kindUnconsume   frameKind = 68
	kindQueue       frameKind = 69
	kindRenew       frameKind = 70
)

// InSession reports whether frames of this kind are counted for resuming.
func (k frameKind) InSession() bool { return k >= 16 }

// The flags of a frame.
const (
	flagMore     uint16 = 0x0001
	flagLatest   uint16 = 0x0008
	flagNoEcho   uint16 = 0x0020
	flagRetained uint16 = 0x0040
	flagNoCount  uint16 = 0x0080

	criticalFlags uint16 = 0xff00
)

// fieldID identifies a field.
type fieldID uint8

// The fields of a frame.
const (
	fieldMessageID      fieldID = 1
	fieldFromUser       fieldID = 2
	fieldFromSession    fieldID = 3
	fieldFromDevice     fieldID = 4
	fieldFromRealm      fieldID = 5
	fieldUser           fieldID = 6
	fieldDevice         fieldID = 7
	fieldSession        fieldID = 8
	fieldProcedure      fieldID = 9
	fieldProvider       fieldID = 10
	fieldNode           fieldID = 11
	fieldAll            fieldID = 12
	fieldRole           fieldID = 13
	fieldChannel        fieldID = 14
	fieldSubscription   fieldID = 15
	fieldOffset         fieldID = 16
	fieldEpoch          fieldID = 17
	fieldAcceptedAt     fieldID = 18
	fieldTTLMS          fieldID = 19
	fieldDeadlineMS     fieldID = 20
	fieldIdempotencyKey fieldID = 21
	fieldOrderingKey    fieldID = 22
	fieldConflationKey  fieldID = 23
	fieldPriority       fieldID = 24
	fieldDeliverAt      fieldID = 25
	fieldCredits        fieldID = 26
	fieldLeaseMS        fieldID = 27
	fieldDeliveries     fieldID = 28
	fieldLevel          fieldID = 29
	fieldOriginNode     fieldID = 30
	fieldHops           fieldID = 31
	fieldTraceparent    fieldID = 32
	fieldTracestate     fieldID = 33
	fieldMetadata       fieldID = 34
	fieldFilters        fieldID = 35
	fieldReceived       fieldID = 36
	fieldSkipped        fieldID = 37
	fieldError          fieldID = 38
	fieldTemporary      fieldID = 39
	fieldOutcome        fieldID = 40
	fieldAddressed      fieldID = 41
	fieldReached        fieldID = 42
	fieldTags           fieldID = 43
	fieldQueue          fieldID = 44
	fieldUnsure         fieldID = 45
	fieldRepeated       fieldID = 46
	fieldDelayMS        fieldID = 47
	fieldGroup          fieldID = 48
	fieldErrorName      fieldID = 49
	fieldLabel          fieldID = 50
	fieldLacksCall      fieldID = 51
)

type fieldType uint8

const (
	typeUnknown fieldType = iota
	typeUint
	typeText
	typeBytes
	typePresent
	typeOutcome
	typeFilters
	typeMap
)

var fieldSchema = [128]struct {
	name string
	typ  fieldType
}{
	fieldMessageID:      {"message_id", typeBytes},
	fieldFromUser:       {"from_user", typeText},
	fieldFromSession:    {"from_session", typeText},
	fieldFromDevice:     {"from_device", typeText},
	fieldFromRealm:      {"from_realm", typeText},
	fieldUser:           {"user", typeText},
	fieldDevice:         {"device", typeText},
	fieldSession:        {"session", typeText},
	fieldProcedure:      {"procedure", typeText},
	fieldProvider:       {"provider", typeText},
	fieldNode:           {"node", typeText},
	fieldAll:            {"all", typePresent},
	fieldRole:           {"role", typeText},
	fieldChannel:        {"channel", typeText},
	fieldSubscription:   {"subscription", typeUint},
	fieldOffset:         {"offset", typeUint},
	fieldEpoch:          {"epoch", typeText},
	fieldAcceptedAt:     {"accepted_at", typeUint},
	fieldTTLMS:          {"ttl_ms", typeUint},
	fieldDeadlineMS:     {"deadline_ms", typeUint},
	fieldIdempotencyKey: {"idempotency_key", typeText},
	fieldOrderingKey:    {"ordering_key", typeText},
	fieldConflationKey:  {"conflation_key", typeText},
	fieldPriority:       {"priority", typeUint},
	fieldDeliverAt:      {"deliver_at", typeUint},
	fieldCredits:        {"credits", typeUint},
	fieldLeaseMS:        {"lease_ms", typeUint},
	fieldDeliveries:     {"deliveries", typeUint},
	fieldLevel:          {"level", typeUint},
	fieldOriginNode:     {"origin_node", typeText},
	fieldHops:           {"hops", typeUint},
	fieldTraceparent:    {"traceparent", typeText},
	fieldTracestate:     {"tracestate", typeText},
	fieldMetadata:       {"metadata", typeMap},
	fieldFilters:        {"filters", typeFilters},
	fieldReceived:       {"received", typeUint},
	fieldSkipped:        {"skipped", typeUint},
	fieldError:          {"error", typeUint},
	fieldTemporary:      {"temporary", typePresent},
	fieldOutcome:        {"outcome", typeOutcome},
	fieldAddressed:      {"addressed", typeUint},
	fieldReached:        {"reached", typeUint},
	fieldTags:           {"tags", typeMap},
	fieldQueue:          {"queue", typeText},
	fieldUnsure:         {"unsure", typeUint},
	fieldRepeated:       {"repeated", typePresent},
	fieldDelayMS:        {"delay_ms", typeUint},
	fieldGroup:          {"group", typeText},
	fieldErrorName:      {"error_name", typeText},
	fieldLabel:          {"label", typeText},
	fieldLacksCall:      {"lacks_call", typePresent},
}
